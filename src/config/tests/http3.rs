//! HTTP/3 on a listener.

use super::*;

fn listener(keys: &str) -> String {
    format!(
        "[[listener]]\nname = \"web\"\n{keys}\nhttp3 = {{}}\n\
         [[site]]\nhosts = \"a.net\"\nbackends = [\"127.0.0.1:81\"]\n"
    )
}

#[test]
fn one_key_switches_http3_on_and_check_names_the_port_and_the_dns_record() {
    let config = sound(&listener("address = \"0.0.0.0:443\"\ntls = {}"));
    assert_eq!(config.listeners[0].http3, Some(Http3::default()));
    assert_eq!(sound(&config.to_toml()), config);
    let hints = advice(&config).concat();
    assert!(hints.contains("UDP port 443"), "{hints}");
    assert!(hints.contains("IN HTTPS 1 . alpn=\"h3,h2\""), "{hints}");
}

#[test]
fn section_without_an_address_adds_http3_to_the_default_listeners() {
    let site = "[[site]]\nhosts = \"a.net\"\nbackends = [\"127.0.0.1:81\"]\n";
    let section = "[[listener]]\nname = \"https\"\nhttp3 = {}\n";
    let config = sound(&format!("{section}{site}"));
    let listeners: Vec<_> = config
        .listeners
        .iter()
        .map(|it| (it.addresses[0].port(), it.tls.is_some(), it.http3.is_some()))
        .collect();
    assert_eq!(listeners, [(443, true, true), (80, false, false)]);
    assert_eq!(sound(&config.to_toml()), config);
    // Beside an http listener there are no default listeners.
    let own = "[[listener]]\nname = \"web\"\naddress = \"0.0.0.0:8080\"\n";
    let errors = errors(&format!("{section}{own}{site}"));
    assert!(errors.iter().any(|it| it.contains("address")), "{errors:?}");
}

#[test]
fn http3_is_rejected_where_it_cannot_work() {
    for (keys, expected) in [
        ("address = \"0.0.0.0:443\"", "needs TLS"),
        (
            "address = \"unix:/run/web.sock\"\ntls = {}",
            "needs a UDP port",
        ),
        (
            "address = \"0.0.0.0:443\"\ntls = {}\nprotocol = \"tcp\"",
            "a tcp listener",
        ),
        (
            "address = \"0.0.0.0:443\"\ntls = {}\nshare_port = true",
            "share_port",
        ),
        (
            "address = \"0.0.0.0:443\"\ntls = {}\nproxy_protocol_from = \"10.0.0.1\"",
            "no PROXY header",
        ),
    ] {
        let errors = errors(&listener(keys));
        assert!(errors.iter().any(|it| it.contains(expected)), "{errors:?}");
    }
}
