//! Cluster settings.

use super::*;

const REST: &str = "[[site]]\ngroup = \"app\"\n[[listener]]\nname = \"web\"\n\
    address = \"127.0.0.1:80\"\n\
                    [[group]]\nname = \"app\"\nbackends = [\"a:1\"]\n";

#[test]
fn cluster_section_is_read() {
    let least = "[cluster]\nbind = \"10.0.0.1:7946\"\nkey_file = \"/k\"\n";
    let cluster = sound(&format!("{least}{REST}")).cluster.unwrap();
    assert_eq!((&*cluster.name, cluster.node), ("weir", None));
    assert_eq!(cluster.advertise, cluster.bind);
    assert_eq!(cluster.checking_nodes, 3);
    let more = "[cluster]\nname = \"b\"\nnode = \"n-1\"\nbind = \"[::]:1\"\nkey_file = \"/k\"\n\
                checking_nodes = 5\n\
                advertise = \"[fd00::1]:2\"\nseeds = [\"10.0.0.2:1\", \"other.example:2\"]\n";
    let cluster = sound(&format!("{more}{REST}")).cluster.unwrap();
    assert_eq!(cluster.checking_nodes, 5);
    assert_eq!(cluster.advertise, "[fd00::1]:2".parse().unwrap());
    let seeds: Vec<String> = cluster.seeds.iter().map(ToString::to_string).collect();
    assert_eq!(seeds, ["10.0.0.2:1", "other.example:2"]);
}

#[test]
fn invalid_cluster_settings_are_reported() {
    let found = errors(&format!("[cluster]\nnode = \"a b\"\n{REST}"));
    let expected = [
        "1:1: cluster.bind: is missing",
        "1:1: cluster.key_file: is missing",
        "2:8: cluster.node: \"a b\" is not a name",
    ];
    assert_eq!(found.len(), expected.len(), "{found:#?}");
    for expected in expected {
        let expected = format!("weir.toml:{expected}");
        assert!(
            found.iter().any(|error| error.starts_with(&expected)),
            "{found:#?}"
        );
    }
    for (lines, expected) in [
        ("bind = \"0.0.0.0:7946\"", "cluster.advertise: is missing"),
        (
            "bind = \"0.0.0.0:7946\"\nadvertise = \"0.0.0.0:1\"",
            "cluster.advertise: 0.0.0.0:1 is not reachable from other nodes",
        ),
        (
            "bind = \"10.0.0.1:1\"\nchecking_nodes = 0",
            "cluster.checking_nodes: 0 is out of range",
        ),
        ("bind = \"10.0.0.1\"", "cluster.bind: \"10.0.0.1\" is not"),
        (
            "bind = \"10.0.0.1:1\"\nseeds = [\"nowhere\"]",
            "cluster.seeds[#1]: \"nowhere\"",
        ),
    ] {
        let found = errors(&format!("[cluster]\nkey_file = \"/k\"\n{lines}\n{REST}"));
        assert!(
            found.len() == 1 && found[0].contains(expected),
            "{found:#?}"
        );
    }
}

#[test]
fn nodes_without_a_shared_store_cannot_order_certificates() {
    let cluster = "[cluster]\nbind = \"10.0.0.1:1\"\nkey_file = \"/k\"\n";
    let certificate = "[[certificate]]\nnames = [\"a.test\"]\n";
    sound(&format!("{REST}{certificate}"));
    let etcd = "[store]\npath = \"/s\"\netcd = [\"http://10.0.0.1:2379\"]\n";
    sound(&format!("{etcd}{cluster}{REST}{certificate}"));
    let found = errors(&format!("{cluster}{REST}{certificate}"));
    assert!(
        found.len() == 1 && found[0].contains("have no store in common"),
        "{found:#?}"
    );
}
