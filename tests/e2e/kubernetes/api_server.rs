//! A real API server of Kubernetes, with the definitions of the Gateway API.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use weir_fixtures::certificates::Ca;

use crate::support::etcd::Etcd;
use crate::support::port::Port;
use crate::support::{eventually_within, tool};

/// Time limit for whatever needs the API server, which is slow on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(120);

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/config/deploy/helm");

/// An API server with roles and without controllers; killed when dropped.
pub struct ApiServer {
    child: Option<Child>,
    etcd: Etcd,
    port: Port,
    folder: tempfile::TempDir,
}

impl ApiServer {
    /// Prepares a server. `definitions` is a folder with `definitions-v1.6.1.tar.xz`.
    pub fn new(definitions: &Path) -> ApiServer {
        let server = ApiServer {
            child: None,
            etcd: Etcd::start(1),
            port: Port::fresh(),
            folder: tempfile::tempdir().unwrap(),
        };
        let ca = Ca::new();
        let issued = ca.issue(&["api.test"]);
        server.write("ca.pem", &ca.pem);
        server.write("server.pem", &issued.certificate);
        server.write("server.key", &issued.key);
        let tokens = "admin,admin,1,system:masters\nweir,system:serviceaccount:weir:weir,2\n";
        server.write("tokens", tokens);
        for user in ["admin", "weir"] {
            let kubeconfig = format!(
                "current-context: it\n\
                 contexts: [{{name: it, context: {{cluster: it, user: it}}}}]\n\
                 users: [{{name: it, user: {{token: {user}}}}}]\n\
                 clusters: [{{name: it, cluster: {{server: 'https://{}', \
                 tls-server-name: api.test, certificate-authority: ca.pem}}}}]\n",
                server.port.address()
            );
            server.write(user, &kubeconfig);
        }
        // weir gets its token from a program, and the first one is no longer valid.
        let exec =
            "{exec: {apiVersion: client.authentication.k8s.io/v1, command: cat, args: [FILE]}}";
        let exec = exec.replace("FILE", server.file("credential").to_str().unwrap());
        let kubeconfig = fs::read_to_string(server.file("weir")).unwrap();
        server.write("weir", &kubeconfig.replace("{token: weir}", &exec));
        server.issue_token("revoked");
        let archive = definitions.join("definitions-v1.6.1.tar.xz");
        let [archive, folder] = [&*archive, server.folder.path()].map(|it| it.to_str().unwrap());
        tool::run("tar", &["-xJf", archive, "-C", folder]);
        server
    }

    /// Returns the path of a file of its own; `weir` is the kubeconfig of weir's service account.
    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Sets the token that weir gets when it logs in.
    pub fn issue_token(&self, token: &str) {
        self.write("credential", &format!("status: {{token: {token}}}"));
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.file(name), text).unwrap();
    }

    /// Starts the server on the data under a prefix in etcd, and installs the chart with
    /// these values. Of the Gateway API it gets three kinds, so weir must do without the others.
    pub fn start(&mut self, prefix: &str, values: &str) {
        let etcd = self.etcd.endpoints().replace(['[', ']', '"'], "");
        let options = format!(
            "--etcd-servers={etcd} --etcd-prefix=/{prefix} --bind-address=127.0.0.1 \
             --secure-port={} --permit-address-sharing --permit-port-sharing \
             --advertise-address=192.0.2.1 --endpoint-reconciler-type=none \
             --service-cluster-ip-range=10.99.0.0/24 --tls-cert-file=server.pem \
             --tls-private-key-file=server.key --token-auth-file=tokens --authorization-mode=RBAC \
             --service-account-issuer=test --service-account-key-file=server.pem \
             --service-account-signing-key-file=server.key --enable-priority-and-fairness=false",
            self.port.address().port()
        );
        let mut command = Command::new(tool::cached(
            "KUBE_APISERVER",
            "kubernetes/bin/kube-apiserver",
        ));
        command.args(options.split(' ')).current_dir(&self.folder);
        command.stderr(File::create(self.file("log")).unwrap());
        self.child = Some(command.spawn().expect(".ci/run installs kube-apiserver"));
        eventually_within(PATIENCE, "the API server is ready", || {
            let has_ended = self.child.as_mut().unwrap().try_wait().unwrap().is_some();
            assert!(
                !has_ended,
                "{}",
                fs::read_to_string(self.file("log")).unwrap()
            );
            std::thread::sleep(Duration::from_millis(300));
            self.try_kubectl("get --raw /readyz").is_ok()
        });
        let kinds = ["gatewayclasses", "gateways", "httproutes"];
        let files = kinds.map(|kind| format!("-f crd/gateway.networking.k8s.io_{kind}.yaml"));
        std::os::unix::fs::symlink(CHART, self.file("chart")).ok();
        self.kubectl(&format!(
            "create --validate=false {} -f chart/crds",
            files.join(" ")
        ));
        self.kubectl("wait --for=condition=Established --timeout=120s crd --all");
        let helm = tool::cached("HELM", "helm/bin/helm");
        let rendered = Command::new(helm)
            .args([
                "template",
                "weir",
                CHART,
                "--namespace=weir",
                "--set",
                values,
            ])
            .output()
            .expect(".ci/run installs helm");
        assert!(rendered.status.success(), "{rendered:?}");
        let chart = String::from_utf8(rendered.stdout).unwrap();
        let namespace = "{apiVersion: v1, kind: Namespace, metadata: {name: weir}}";
        self.write("chart.yaml", &format!("---\n{namespace}\n{chart}"));
        self.kubectl("apply --server-side -f chart.yaml");
    }

    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    #[track_caller]
    pub fn apply(&self, manifests: &str) {
        self.write("manifests.yaml", manifests);
        self.kubectl("apply --server-side --validate=false -f manifests.yaml");
    }

    /// Runs kubectl with arguments that are separated by spaces, and returns its output.
    #[track_caller]
    pub fn kubectl(&self, arguments: &str) -> String {
        let result = self.try_kubectl(arguments);
        result.unwrap_or_else(|errors| panic!("kubectl {arguments}: {errors}"))
    }

    fn try_kubectl(&self, arguments: &str) -> Result<String, String> {
        let mut command = Command::new(tool::cached("KUBECTL", "kubernetes/bin/kubectl"));
        command.args(["--kubeconfig=admin", "--cache-dir=cache"]);
        command.args(arguments.split(' ')).current_dir(&self.folder);
        let output = command.output().expect(".ci/run installs kubectl");
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() {
            Ok(text(&output.stdout))
        } else {
            Err(text(&output.stderr))
        }
    }
}

impl Drop for ApiServer {
    fn drop(&mut self) {
        self.kill();
    }
}
