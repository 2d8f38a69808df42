//! Serves the Gateway API and the Ingresses of a Kubernetes cluster.
#![doc = include_str!("README.md")]

#[macro_use]
mod draft;

mod api;
mod budget;
mod controller;
mod endpoints;
mod kinds;
mod known;
mod objects;
mod preview;
mod reports;
mod resources;
mod slices;
mod specs;
mod status;
#[cfg(test)]
mod tests;
mod translate;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{io, thread};

use rustix::process::{Signal, getpid, kill_process};
use tokio::runtime::{Builder, Runtime};
use weir_config::KubernetesConfig;
use weir_control::handle::Handle;

use crate::api::ApiServer;
use crate::controller::Controller;
pub use crate::preview::{Manifests, MovePreview};

/// The connection of a node to its Kubernetes cluster, before it is started.
pub struct KubernetesLink {
    settings: KubernetesConfig,
    server: Arc<ApiServer>,
    runtime: Runtime,
    /// Dropped once the node has given up the Lease.
    lease: mpsc::Sender<()>,
}

/// Delays the end of the process until it has given up the Lease, by at most a second.
pub struct LeaseRelease(mpsc::Receiver<()>);

impl Drop for LeaseRelease {
    fn drop(&mut self) {
        let _ = self.0.recv_timeout(Duration::from_secs(1));
    }
}

impl KubernetesLink {
    /// Reads the address of the API server and the credentials for it. Sends nothing.
    ///
    /// # Errors
    /// What is missing or wrong, with a fix.
    pub fn new(settings: &KubernetesConfig) -> Result<(KubernetesLink, LeaseRelease), String> {
        let runtime = Builder::new_current_thread()
            .enable_all()
            .thread_name("weir-kubernetes")
            .max_blocking_threads(4)
            .build()
            .map_err(|error| format!("[kubernetes]: {error}"))?;
        let kubeconfig = settings.kubeconfig.as_deref();
        let server =
            runtime
                .block_on(ApiServer::new(kubeconfig))
                .map_err(|why| match kubeconfig {
                    Some(path) => format!("kubernetes.kubeconfig {}: {why}", path.display()),
                    None => {
                        format!("[kubernetes]: {why}; outside of a pod, set kubeconfig = \"PATH\"")
                    }
                })?;
        let (lease, released) = mpsc::channel();
        let link = KubernetesLink {
            settings: settings.clone(),
            server: Arc::new(server),
            runtime,
            lease,
        };
        Ok((link, LeaseRelease(released)))
    }

    /// Follows the cluster until the process ends, on a thread of its own. If that fails, the node
    /// drains and exits: a restart is better than backends that are never updated again.
    pub fn start(self, handle: Handle) {
        let builder = thread::Builder::new().name("weir-kubernetes".to_owned());
        let spawned = builder.spawn(move || {
            if catch_unwind(AssertUnwindSafe(|| self.run(handle))).is_err() {
                shut_down(&io::Error::other("panic"));
            }
        });
        if let Err(error) = spawned {
            shut_down(&error);
        }
    }

    fn run(self, handle: Handle) {
        self.runtime.block_on(async {
            let controller = Controller::new(self.settings, self.server, handle);
            controller.run(self.lease).await;
        });
    }
}

fn shut_down(error: &io::Error) {
    tracing::error!("cannot follow the Kubernetes cluster, shutting down: {error}");
    let _ = kill_process(getpid(), Signal::TERM);
}
