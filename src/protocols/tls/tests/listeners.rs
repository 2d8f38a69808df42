//! Listeners with certificates of their own.

use super::*;

#[test]
fn certificate_for_other_hosts_takes_no_name_from_a_wildcard_or_the_default() {
    for (hosts, expected) in [
        (["*.a.test", "b.test"], 0),
        (["*", "b.test"], 0),
        (["*", "*.test"], 1),
    ] {
        check_choice(hosts, expected);
    }
}

fn check_choice(hosts: [&str; 2], expected: usize) {
    let ca = Ca::new();
    let issued = ["*.a.test", "www.a.test"].map(|name| ca.issue(&[name]));
    let all = shared(&[&issued[0], &issued[1]], &ca);
    let mut sources = all.files.certificates.sources().to_vec();
    (sources[0].name, sources[1].name) = (Some("0".into()), Some("1".into()));
    let files = Arc::new(all.files.with_sources(sources));
    let certificates = [("0", hosts[0]), ("1", hosts[1])].map(|(name, host)| {
        let (name, hosts) = (name.into(), vec![host.into()]);
        weir_config::ListenerCertificate { name, hosts }
    });
    let options = ListenerTls {
        certificates: certificates.into(),
        ..ListenerTls::default()
    };
    let server = ServerTls::new(&options, &SharedTls { files, ..all });
    let found = served(&server, &ca, "www.a.test");
    assert_eq!(found, Ok(der(&issued[expected])), "{hosts:?}");
}
