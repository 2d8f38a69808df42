//! Certificates that change while the node runs.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::json;
use weir_fixtures::certificates::{client, key};

use super::Certificates;
use crate::support::{
    Client, Dns, PATIENCE, Proxy, Settings, Upstream, Wire, eventually, from_env,
};

/// Returns the expiry of the certificate that a new client gets, or `None` without a valid one.
fn served(certificates: &Certificates, proxy: &Proxy, name: &str) -> Option<Vec<u8>> {
    let mut client = certificates.connect(proxy.address(), name);
    if !client.try_send("GET / HTTP/1.1\r\nHost: test\r\n\r\n") {
        return None;
    }
    client.peer_certificate()
}

#[test]
fn changed_files_take_effect_without_losing_a_connection() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let proxy = certificates.secure(Settings::http_to(&[&upstream])).start();
    let mut open: Client = certificates.client(&proxy, "a.test");
    assert_eq!(open.get("/").status(), 200);
    let first = served(&certificates, &proxy, "a.test").expect("a certificate");
    assert_eq!(served(&certificates, &proxy, "b.test"), None);

    certificates.write("b", &certificates.ca.issue(&["b.test"]));
    certificates.write("a.test", &certificates.ca.issue(&["a.test"]));
    eventually("the new certificates are served", || {
        let replaced = served(&certificates, &proxy, "a.test");
        served(&certificates, &proxy, "b.test").is_some() && replaced.is_some_and(|it| it != first)
    });

    // A file that cannot be used leaves the last good certificate in use.
    std::fs::write(certificates.directory.path().join("b.pem"), "broken").unwrap();
    eventually("the mistake is reported", || {
        proxy.stderr().contains("b.pem") && proxy.stderr().contains("stays in use")
    });
    assert!(served(&certificates, &proxy, "b.test").is_some());
    assert_eq!(open.get("/").status(), 200, "on the first connection");
}

/// Prints how long it takes to load many certificates and to replace one. The limits apply to an
/// optimised build.
#[test]
#[ignore = "takes a while"]
fn one_of_many_certificates_is_replaced_at_once() {
    let count = from_env("WEIR_TEST_MANY_CERTIFICATES", 200);
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let settings = certificates.secure(Settings::http_to(&[&upstream]));
    let start = |settings: &Settings| {
        let began = Instant::now();
        (settings.clone().start(), began.elapsed())
    };
    let (_, with_one) = start(&settings);
    let key = key();
    for number in 1..count {
        let name = format!("{number}.test");
        let issued = certificates.ca.issue_for(&[&name], &key, |_| ());
        certificates.write(&name, &issued);
    }
    let (proxy, with_all) = start(&settings);
    let loading = with_all.saturating_sub(with_one);
    let mut times = Vec::new();
    for _ in 0..7 {
        let before = served(&certificates, &proxy, "a.test").expect("a certificate");
        let issued = certificates.ca.issue(&["a.test"]);
        let began = Instant::now();
        certificates.write("a.test", &issued);
        while served(&certificates, &proxy, "a.test").as_ref() == Some(&before) {
            assert!(began.elapsed() < PATIENCE, "the old certificate is served");
        }
        times.push(began.elapsed());
    }
    times.sort();
    eprintln!("{count} certificates: loaded in {loading:?}, one replaced in {times:?}");
    if !cfg!(debug_assertions) {
        assert!(loading < Duration::from_micros(100) * count as u32 + Duration::from_millis(100));
        assert!(times[3] < Duration::from_millis(50));
    }
}

#[test]
fn certificate_that_changes_during_a_reload_stays_in_use() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let dns = Dns::start();
    dns.hosts("app.test", 3600, &["127.0.0.1"]);
    let settings = Settings::http_to(&[&upstream])
        .named("app.test:1")
        .section(&dns.section());
    let proxy = certificates.secure(settings).start();
    let first = served(&certificates, &proxy, "a.test").expect("a certificate");
    // A reload reads the certificates before it waits for DNS.
    dns.ignore("app.test");
    let asked = dns.asked("app.test").len();
    proxy.signal(Signal::HUP);
    eventually("the reload waits for DNS", || {
        dns.asked("app.test").len() > asked
    });
    certificates.write("a.test", &certificates.ca.issue(&["a.test"]));
    let is_new = || served(&certificates, &proxy, "a.test").is_some_and(|it| it != first);
    eventually("the new certificate is served", is_new);
    dns.hosts("app.test", 3600, &["127.0.0.1"]);
    eventually("the configuration is reloaded", || {
        proxy.stderr().contains("configuration reloaded")
    });
    proxy.wait_until_ready();
    eventually("the new certificate is still served", is_new);
}

#[test]
fn certificate_changes_and_upgrades_under_load_fail_no_request() {
    let changes = from_env("WEIR_TEST_CERTIFICATES", 12);
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let mut proxy = certificates.secure(Settings::http_to(&[&upstream])).start();
    let (address, config) = (proxy.address(), certificates.ca.clients());
    let (stop, count) = (AtomicBool::new(false), AtomicUsize::new(0));
    let until = Instant::now() + PATIENCE * u32::try_from(changes).unwrap();
    let first = served(&certificates, &proxy, "a.test");
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) && Instant::now() < until {
                    let wire = Wire::connect(address).over_tls(client(config.clone(), "a.test"));
                    assert_eq!(Client::on(wire).get("/").text(), "a");
                    count.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        for change in 0..changes {
            certificates.write("a.test", &certificates.ca.issue(&["a.test"]));
            std::thread::sleep(Duration::from_millis(50));
            if change % 4 == 3 {
                proxy.upgrade();
            }
        }
        stop.store(true, Ordering::Relaxed);
    });
    assert!(count.into_inner() > 4);
    assert_ne!(served(&certificates, &proxy, "a.test"), first);
}

#[test]
fn certificate_written_by_the_api_is_served_if_its_key_fits() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let proxy = certificates.secure(Settings::http_to(&[&upstream])).start();
    let [issued, other] = [(); 2].map(|()| certificates.ca.issue(&["b.test"]));
    let put = |key: &str| {
        let value = json!({"certificate": issued.certificate, "private_key": key});
        proxy.api().put("/v1/certificates/b?wait=node", value)
    };
    let rejected = put(&other.key);
    assert_eq!(rejected.status(), 422, "{rejected:?}");
    assert!(rejected.text.contains("does not belong"), "{rejected:?}");
    assert_eq!(served(&certificates, &proxy, "b.test"), None);
    assert_eq!(put(&issued.key).status(), 201);
    assert_eq!(
        served(&certificates, &proxy, "b.test"),
        Some(issued.der().to_vec())
    );
}

#[test]
fn missing_certificate_file_fails_the_check_and_the_reload() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let path = certificates.directory.path().join("a.test.pem");
    let key = certificates.directory.path().join("a.test.key");
    let section = format!("[[certificate]]\ncert_file = {path:?}\nkey_file = {key:?}\n");
    let settings = Settings::http_to(&[&upstream]).section(&section);
    let proxy = settings.with("tls", "{}").start();
    assert!(served(&certificates, &proxy, "a.test").is_some());

    let file = proxy.directory().join("weir.toml");
    let text = proxy.text().replace("a.test.pem", "typo.pem");
    std::fs::write(&file, text).unwrap();
    let ctl = proxy.ctl();
    let file = file.to_str().unwrap().to_owned();
    let checked = ctl.weir(&["check", &file]);
    assert_eq!(checked.code, 1);
    assert!(
        checked.err.contains("typo.pem: No such file"),
        "{checked:?}"
    );
    for _ in 0..2 {
        let rejected = ctl.rejected("reload");
        assert!(rejected.contains("typo.pem: No such file"), "{rejected}");
    }
    assert!(served(&certificates, &proxy, "a.test").is_some());
    let started = ctl.weir(&["run", "-c", &file]);
    assert_eq!(started.code, 1, "{started:?}");
    assert!(
        started.err.contains("typo.pem: No such file"),
        "{started:?}"
    );
}

#[test]
fn missing_certificate_file_is_rejected_by_the_api_and_never_fills_a_store() {
    let upstream = Upstream::named("a");
    let proxy = Settings::http_to(&[&upstream]).with_store().start();
    let ctl = proxy.ctl();
    let rejected = ctl.rejected("group set app tls.ca_file=/typo.pem");
    assert!(rejected.contains("/typo.pem: No such file"), "{rejected}");
    let file = proxy.directory().join("new.toml");
    let text = proxy.text() + "\n[[certificate]]\ncert_file = \"/typo.pem\"\n";
    std::fs::write(&file, &text).unwrap();
    let file = file.to_str().unwrap();
    let applied = ctl.weir(&["ctl", "apply", "--yes", file]);
    assert!(
        applied.code == 1 && applied.err.contains("/typo.pem: No such file"),
        "{applied:?}"
    );

    // With a new store.
    std::fs::write(file, text.replace("store.redb", "new.redb")).unwrap();
    let started = ctl.weir(&["run", "-c", file]);
    assert_eq!(started.code, 1, "{started:?}");
    assert!(
        started.err.contains("/typo.pem: No such file"),
        "{started:?}"
    );
}

#[test]
fn process_without_a_certificate_that_is_in_use_does_not_take_over() {
    let upstream = Upstream::named("here");
    let certificates = Certificates::of(&["a.test"]);
    let proxy = certificates.secure(Settings::http_to(&[&upstream])).start();
    let ask = || certificates.client(&proxy, "a.test").get("/").text();
    assert_eq!(ask(), "here");
    certificates.file("a.test.pem", "no certificate");
    proxy.signal(Signal::USR2);
    eventually("the upgrade has failed", || {
        proxy
            .stderr()
            .contains("upgrade failed, this process continues")
    });
    assert_eq!(ask(), "here");
}
