//! The life of an installation: a node with every kind of state grows into a cluster. After each
//! step, the same requests must reach the same backends with the same certificates.

mod clients;
mod installation;

use installation::{Installation, Switch};

#[test]
#[ignore = "needs etcd and pebble"]
fn installation_that_grows_by_upgrades_serves_every_client_as_before() {
    let mut installation = Installation::start();
    installation.take_out_backends();
    installation.move_keys();
    installation.reload();
    installation.upgrade();
    installation.change_by_command("unsaved");
    installation.add_local_store(Switch::Upgrade);
    installation.change_by_command("stored");
    installation.move_to_etcd(Switch::Upgrade);
    installation.add_second_node();
    installation.abort_a_handover();
    installation.apply_file();
    installation.add_large_maps();
    installation.restore_from_export();
}

/// A restart without a store loses changes by command, so here they begin with the store.
#[test]
#[ignore = "needs etcd and pebble"]
fn installation_that_grows_by_restarts_serves_every_client_as_before() {
    let mut installation = Installation::start();
    installation.add_local_store(Switch::Restart);
    installation.take_out_backends();
    installation.move_keys();
    installation.change_by_command("stored");
    installation.move_to_etcd(Switch::Restart);
    installation.add_second_node();
}
