//! Clients whose connections outlast the TLS settings that have verified them.

use weir_fixtures::certificates::Ca;

use crate::tests::http2_end::Http2Backends;
use crate::tests::peers::{Act, Ending, Service};
use crate::tests::rule::Rule;
use crate::tests::secure::{SITE, SecureClients};
use crate::tests::site::{Caller, WEB, ending, millis, reply, send, text};
use crate::tests::world::{World, load};

/// Returns the key that verifies clients with this CA.
pub(super) fn client_auth(mode: &str, ca: &Ca) -> String {
    let pem = &ca.pem;
    format!("tls.client_auth = {{ mode = '{mode}', ca = {pem:?} }}")
}

/// Returns the settings of clients with a certificate of this CA.
pub(super) fn certified_clients(ca: &Ca) -> SecureClients {
    let mut config = SITE.1.0.clone();
    let with_certificate = ca.clients_with(&ca.issue(&["client.test"]));
    config.client_auth_cert_resolver = with_certificate.client_auth_cert_resolver;
    SecureClients(config)
}

fn publish(world: &mut World, listener: &str, sites: &str) {
    world.publish(&load(&format!(
        "[[certificate]]\ncert_file = 'a.pem'\n\
         [[group]]\nname = 'app'\nbackends = '10.0.0.1:80'\n\
         [[listener]]\nname = 'web'\naddress = '{WEB}'\n{listener}\n{sites}"
    )));
    world.run_for(millis(1));
}

fn connect(world: &mut World, clients: SecureClients) -> Caller {
    world.network().secure_clients = Some(clients);
    let client = world.client(WEB, Vec::new());
    world.run_for(millis(20));
    client
}

const GET: &str = "GET / HTTP/1.1\r\nHost: a.test\r\n\r\n";

#[test]
fn request_is_served_only_if_the_current_settings_accept_its_client() {
    let issuer = Ca::new();
    let other = Ca::new();
    let site = |tls: &str| format!("[[site]]\nhosts = 'a.test'\ngroup = 'app'\n{tls}\n");
    for (after, status, body) in [
        (client_auth("required", &other), 421, None),
        (client_auth("optional", &other), 421, None),
        (client_auth("requested", &other), 200, Some("anonymous")),
        (client_auth("optional", &issuer), 200, Some("known")),
    ] {
        let mut world = World::new(1, Rule::FAIR);
        world.backend(1, |request, _| {
            let is_known = request.field("client-cert").is_some();
            vec![reply(if is_known { "known" } else { "anonymous" })]
        });
        publish(
            &mut world,
            "tls = {}",
            &site(&client_auth("required", &issuer)),
        );
        let client = connect(&mut world, certified_clients(&issuer));
        assert_eq!(text(&world.ask(&client, GET).unwrap()), "known");
        publish(&mut world, "tls = {}", &site(&after));
        let response = world.ask(&client, GET).unwrap();
        assert_eq!(response.status(), status);
        assert!(body.is_none_or(|body| text(&response) == body));
        assert_eq!(response.field("connection"), Some("close"));
    }
}

#[test]
fn http2_backend_gets_the_verified_certificate_and_no_forged_one() {
    let issuer = Ca::new();
    let mut world = World::new(1, Rule::FAIR);
    world.network().http2_backends = Some(Http2Backends::default());
    world.backend(2, |request, _| {
        vec![reply(request.field("client-cert").unwrap_or("none"))]
    });
    let sites = "[[site]]\ngroup = 'h2'\n\
                 [[group]]\nname = 'h2'\nbackends = '10.0.0.2:80'\nprotocol = 'h2'";
    publish(&mut world, &client_auth("optional", &issuer), sites);
    let forged = "GET / HTTP/1.1\r\nHost: a.test\r\nClient-Cert: :eA==:\r\n\r\n";
    for (clients, expected) in [
        (certified_clients(&issuer), ":MI"),
        (SITE.1.clone(), "none"),
    ] {
        let client = connect(&mut world, clients);
        let seen = text(&world.ask(&client, forged).unwrap());
        assert!(seen.starts_with(expected), "{seen}");
    }
}

#[test]
fn connection_without_tls_is_not_served_after_its_listener_has_got_tls() {
    let mut world = World::new(1, Rule::FAIR);
    world.backend(1, |_, _| vec![reply("")]);
    publish(&mut world, "", "[[site]]\ngroup = 'app'");
    let client = world.connect();
    assert_eq!(world.ask(&client, GET).unwrap().status(), 200);
    publish(&mut world, "tls = {}", "[[site]]\ngroup = 'app'");
    assert_eq!(world.ask(&client, GET).unwrap().status(), 421);
}

#[test]
fn tunnel_is_verified_again_by_the_settings_of_its_own_site() {
    let issuer = Ca::new();
    let other = Ca::new();
    let sites = |of_a, of_b| {
        let site = |host, ca| {
            let tls = client_auth("requested", ca);
            format!("[[site]]\nhosts = '{host}'\ngroup = 'app'\n{tls}\n")
        };
        site("a.test", of_a) + &site("b.test", of_b)
    };
    for (after, expected) in [
        (sites(&issuer, &other), Some(Ending::Reset)),
        (sites(&other, &issuer), None),
    ] {
        let mut world = World::new(1, Rule::FAIR);
        publish(&mut world, "tls = {}", &sites(&issuer, &issuer));
        // Its handshake is for a.test.
        let client = connect(&mut world, certified_clients(&issuer));
        open_tunnel(&mut world, &client, "b.test");
        publish(&mut world, "tls = {}", &after);
        world.run_for(millis(20));
        assert_eq!(ending(&client), expected);
    }
}

#[test]
fn relay_whose_handshake_began_with_previous_settings_sends_nothing() {
    let issuer = Ca::new();
    let listener = |ca| {
        format!(
            "protocol = 'tcp'\ngroup = 'app'\n{}",
            client_auth("required", ca)
        )
    };
    let other = Ca::new();
    // The change comes at each moment of the handshake in turn.
    for micros in (0..1500).step_by(50) {
        let mut world = World::new(1, Rule::FAIR);
        let silent = Box::new(|_: &mut _, _: &_, _| Vec::new());
        let backend = world.serve("10.0.0.1:80", Service::Plain, silent);
        publish(&mut world, &listener(&issuer), "");
        world.network().secure_clients = Some(certified_clients(&issuer));
        let client = world.client(WEB, vec![send("secret")]);
        world.run_for(std::time::Duration::from_micros(micros));
        if world.attempts_at(1) > 0 {
            assert!(micros > 0, "no moment was tried");
            return;
        }
        publish(&mut world, &listener(&other), "");
        world.run_for(millis(50));
        assert!(ending(&client).is_some());
        assert!(
            backend
                .borrow()
                .requests()
                .all(|stream| stream.body.is_empty()),
            "{micros}"
        );
    }
    panic!("the handshake takes longer");
}

#[test]
fn passed_through_connection_outlasts_a_new_ca_of_its_listener() {
    let sites = "[[site]]\nhosts = 'b.test'\ngroup = 'app'\ntls = 'passthrough'\n";
    let mut world = World::new(1, Rule::FAIR);
    let silent = Box::new(|_: &mut _, _: &_, _| Vec::new());
    world.serve("10.0.0.1:80", Service::Plain, silent);
    publish(&mut world, &client_auth("required", &Ca::new()), sites);
    world.network().secure_clients = None;
    let client = world.client(WEB, vec![Act::Send(SITE.1.hello("b.test"))]);
    world.run_for(millis(20));
    publish(&mut world, &client_auth("required", &Ca::new()), sites);
    world.run_for(millis(20));
    assert_eq!((world.backend_connections(1), ending(&client)), (1, None));
}

/// Publishes a tcp listener with this name and port, which requires certificates of this CA.
fn publish_tcp(world: &mut World, name: &str, port: u16, ca: &Ca) {
    world.publish(&load(&format!(
        "[[certificate]]\ncert_file = 'a.pem'\n\
         [[group]]\nname = 'app'\nbackends = '10.0.0.1:80'\n\
         [[listener]]\nname = '{name}'\naddress = '192.0.2.1:{port}'\n\
         protocol = 'tcp'\ngroup = 'app'\n{}",
        client_auth("required", ca)
    )));
    world.run_for(millis(20));
}

fn relay_world(issuer: &Ca) -> (World, Caller) {
    let mut world = World::new(1, Rule::FAIR);
    let silent = Box::new(|_: &mut _, _: &_, _| Vec::new());
    world.serve("10.0.0.1:80", Service::Plain, silent);
    publish_tcp(&mut world, "db", 80, issuer);
    let client = connect(&mut world, certified_clients(issuer));
    assert_eq!(world.backend_connections(1), 1);
    (world, client)
}

#[test]
fn relay_follows_its_listener_when_that_is_renamed_or_moved() {
    let issuer = Ca::new();
    for (name, port) in [("sql", 80), ("db", 81)] {
        let (mut world, client) = relay_world(&issuer);
        publish_tcp(&mut world, name, port, &issuer);
        world.run_for(millis(1500));
        assert_eq!(ending(&client), None, "{name} on {port}");
        publish_tcp(&mut world, name, port, &Ca::new());
        assert_eq!(ending(&client), Some(Ending::Reset));
        world.run_for(millis(2500));
        assert_eq!(world.tables_held(), 1);
    }
}

#[test]
fn relay_with_a_certificate_ends_when_its_listener_is_removed() {
    let issuer = Ca::new();
    let (mut world, client) = relay_world(&issuer);
    publish_tcp(&mut world, "other", 81, &issuer);
    assert_eq!(ending(&client), Some(Ending::Reset));
}

#[test]
fn tunnel_ends_when_its_site_needs_a_certificate_wherever_it_has_moved() {
    let required = client_auth("required", &Ca::new());
    let old_listener = format!("[[listener]]\nname = 'web'\naddress = '{WEB}'\n");
    for (for_listener, for_site, kept) in [
        ("tls = {}", &*required, ""),
        (&required, "", ""),
        (&required, "", &old_listener),
    ] {
        let mut world = World::new(1, Rule::FAIR);
        let site = "[[site]]\nhosts = 'a.test'\ngroup = 'app'";
        publish(&mut world, "", site);
        let client = world.connect();
        open_tunnel(&mut world, &client, "a.test");
        for (for_listener, for_site, expected) in [
            ("tls = {}", "", None),
            (for_listener, for_site, Some(Ending::Reset)),
        ] {
            world.publish(&load(&format!(
                "[[certificate]]\ncert_file = 'a.pem'\n\
                 [[group]]\nname = 'app'\nbackends = '10.0.0.1:80'\n{kept}\
                 [[listener]]\nname = 'secure'\naddress = '192.0.2.1:443'\n{for_listener}\n\
                 {site}\nlisteners = 'secure'\n{for_site}"
            )));
            world.run_for(millis(20));
            assert_eq!(
                ending(&client),
                expected,
                "{for_listener} {for_site} {kept}"
            );
        }
    }
}

#[test]
fn tunnel_is_verified_by_its_site_after_its_host_has_passed_to_another() {
    let issuer = Ca::new();
    let site = |name: &str, host: &str, tls: &str| {
        format!("[[site]]\nname = '{name}'\nhosts = '{host}'\ngroup = 'app'\n{tls}\n")
    };
    let own = client_auth("required", &issuer);
    let other = client_auth("required", &Ca::new());
    let stub = site("stub", "a.test", "");
    for (after, expected) in [
        (site("a", "b.test", &own), None),
        (site("renamed", "a.test", &own), None),
        (site("a", "b.test", &other), Some(Ending::Reset)),
        (site("a", "b.test", &other) + &stub, Some(Ending::Reset)),
        (site("b", "b.test", ""), Some(Ending::Reset)),
    ] {
        let mut world = World::new(1, Rule::FAIR);
        publish(&mut world, "tls = {}", &site("a", "a.test", &own));
        let client = connect(&mut world, certified_clients(&issuer));
        open_tunnel(&mut world, &client, "a.test");
        publish(&mut world, "tls = {}", &after);
        world.run_for(millis(20));
        assert_eq!(ending(&client), expected, "{after}");
    }
}

#[test]
fn tunnel_ends_when_two_sites_without_hosts_exchange_their_listeners() {
    let required = client_auth("required", &Ca::new());
    let sites = |of_a: &str, of_b: &str| {
        format!(
            "[[listener]]\nname = 'secure'\naddress = '192.0.2.1:443'\n{required}\n\
             [[site]]\nname = 'a'\nlisteners = '{of_a}'\ngroup = 'app'\n\
             [[site]]\nname = 'b'\nlisteners = '{of_b}'\ngroup = 'app'\n"
        )
    };
    let mut world = World::new(1, Rule::FAIR);
    publish(&mut world, "", &sites("web", "secure"));
    world.network().secure_clients = None;
    let client = world.connect();
    open_tunnel(&mut world, &client, "a.test");
    publish(&mut world, "", &sites("secure", "web"));
    world.run_for(millis(20));
    assert_eq!(ending(&client), Some(Ending::Reset));
}

/// Upgrades the connection of a client to a WebSocket.
fn open_tunnel(world: &mut World, client: &Caller, host: &str) {
    let switch = "HTTP/1.1 101 X\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";
    world.backend(1, move |_, _| vec![send(switch)]);
    let upgrade = format!(
        "GET / HTTP/1.1\r\nHost: {host}\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n"
    );
    world.go_on(client, vec![send(&upgrade)]);
    world.run_for(millis(20));
    assert_eq!(client.borrow().talk.reader.messages[0].status(), 101);
}
