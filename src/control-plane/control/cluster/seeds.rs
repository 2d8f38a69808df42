//! Addresses of other nodes: those in the configuration, and those registered in a store. Host
//! names in the configuration are looked up periodically, because their addresses may change. The
//! addresses of etcd's members are looked up in the same way.

use std::future::pending;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::time::sleep;
use weir_config::HostAddress;
use weir_store::RegisteredNodes;

/// Interval between lookups of host names.
const LOOK_UP_EVERY: Duration = Duration::from_secs(10);

/// Sends the addresses of `seeds` and of the registered nodes `met` to `tell`, again after each
/// change, until the receiver is dropped.
pub(crate) async fn follow(
    seeds: Vec<HostAddress>,
    mut met: Option<watch::Receiver<RegisteredNodes>>,
    tell: watch::Sender<Vec<SocketAddr>>,
) {
    let names = seeds
        .iter()
        .any(|seed| matches!(seed, HostAddress::Name { .. }));
    let mut given = look_up(&seeds).await;
    loop {
        let mut addresses = given.clone();
        if let Some(met) = &mut met {
            addresses.extend(
                met.borrow_and_update()
                    .nodes
                    .iter()
                    .map(|other| other.address),
            );
        }
        if tell.send(addresses).is_err() || (!names && met.is_none()) {
            return;
        }
        tokio::select! {
            () = sleep(LOOK_UP_EVERY), if names => {
                let found = look_up(&seeds).await;
                // No result means that DNS is unavailable, so keep the previous addresses.
                given = if found.is_empty() { given } else { found };
            }
            () = changed(&mut met) => {}
            () = tell.closed() => return,
        }
    }
}

/// Waits until the registered nodes are read again; for ever if they will not be.
pub(super) async fn changed(met: &mut Option<watch::Receiver<RegisteredNodes>>) {
    if let Some(others) = met {
        match others.changed().await {
            Ok(()) => return,
            Err(_) => *met = None,
        }
    }
    pending().await
}

async fn look_up(seeds: &[HostAddress]) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    for seed in seeds {
        match seed {
            HostAddress::Socket(address) => addresses.extend(address.socket_addr()),
            HostAddress::Name { host, port } => match lookup_host((&**host, *port)).await {
                Ok(found) => addresses.extend(found),
                Err(error) => tracing::debug!(%seed, %error, "seed not found"),
            },
        }
    }
    addresses
}
