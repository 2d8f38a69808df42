//! The packages and the image that `config/deploy` makes: their content, and how the package for
//! Debian is installed, upgraded and removed. `release.sh` checks the artefacts of a real release.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use serde_json::{Value, json};

use crate::support::tool;

#[test]
#[ignore = "needs rpmbuild and root"]
fn packages_install_serve_upgrade_and_go_without_a_trace() {
    let folder = tempfile::tempdir().unwrap();
    tool::needs("rpmbuild");
    let package = concat!(env!("CARGO_MANIFEST_DIR"), "/config/deploy/package");
    let output = folder.path().to_str().unwrap();
    // The usual level of compression takes ten times as long, and this binary is large.
    let macros = folder.path().join(".rpmmacros");
    fs::write(macros, "%_binary_payload w1.gzdio\n").unwrap();
    let script = r#"HOME="$2" DPKG_DEB_COMPRESSOR_LEVEL=1 "$0" "$1" "$2""#;
    let weir = env!("CARGO_BIN_EXE_weir");
    tool::run("sh", &["-c", script, package, weir, output]);
    let named = |end: &str| {
        let files = fs::read_dir(folder.path()).unwrap();
        let mut paths = files.map(|file| file.unwrap().path());
        let path = paths.find(|path| path.extension().is_some_and(|found| found == end));
        path.unwrap().to_str().unwrap().to_owned()
    };

    let rpm = named("rpm");
    let files = tool::run("rpm", &["--query", "--package", "--list", &rpm]);
    for file in [
        "/usr/bin/weir",
        "/usr/lib/systemd/system/weir.service",
        "/usr/share/doc/weir/LICENSE",
        "/usr/share/man/man1/weir.1.gz",
        "/usr/share/zsh/site-functions/_weir",
    ] {
        assert!(files.lines().any(|line| line == file), "{file}: {files}");
    }
    let kept = tool::run("rpm", &["--query", "--package", "--configfiles", &rpm]);
    assert_eq!(kept, "/etc/logrotate.d/weir\n/etc/weir/weir.toml\n");

    let deb = named("deb");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/tuning/package.sh");
    let namespaces = ["--net", "--pid", "--fork", "--mount-proc"];
    tool::run(
        "unshare",
        &[&namespaces[..], &[script, &deb, &deb]].concat(),
    );
}

#[test]
#[ignore = "needs umoci and root"]
fn image_unpacks_with_a_user_its_directories_and_all_licences() {
    let folder = tempfile::tempdir().unwrap();
    tool::needs("umoci");
    // ldconfig stands in for weir: it is static, and takes no time to compress.
    let script = r#"set -e
        config/deploy/licences >"$0/licences"
        config/deploy/image /sbin/ldconfig "$0" "$0/licences" 1.2.3
        cd "$0" && mkdir layout && tar -xf weir-1.2.3-image-*.tar -C layout
        umoci unpack --image layout:1.2.3 bundle
        chroot --userspec weir bundle/rootfs /usr/bin/weir --version"#;
    tool::run("sh", &["-c", script, folder.path().to_str().unwrap()]);

    let read = |path: &str| fs::read_to_string(folder.path().join("bundle").join(path)).unwrap();
    let runtime: Value = serde_json::from_str(&read("config.json")).unwrap();
    assert_eq!(runtime["process"]["args"], json!(["/usr/bin/weir", "run"]));
    assert_eq!(runtime["process"]["user"]["uid"], 65532);
    let state = fs::metadata(folder.path().join("bundle/rootfs/var/lib/weir")).unwrap();
    assert_eq!(state.uid(), 65532);
    assert!(read("rootfs/etc/ssl/certs/ca-certificates.crt").contains("BEGIN CERTIFICATE"));
    let licences = read("rootfs/usr/share/doc/weir/licences.txt");
    for part in ["rustls 0.", "aws-lc/LICENSE", "LESSER GENERAL PUBLIC"] {
        assert!(licences.contains(part), "{part}");
    }
    assert!(!licences.contains("criterion 0."), "only tests use it");
}

#[test]
fn changelog_begins_with_the_current_or_the_next_version() {
    let log = fs::read_to_string("docs/changelog.md").unwrap();
    let newest = log.lines().find_map(|line| line.strip_prefix("## "));
    let newest = newest.unwrap();
    assert!(
        newest == env!("CARGO_PKG_VERSION") || newest.ends_with(" (not yet released)"),
        "{newest}"
    );
}
