//! Sessions through changes of their group.

use std::collections::{BTreeMap, BTreeSet};

use weir_config::Config;

use crate::tests::rule::Rule;
use crate::tests::site::{millis, send, site, text};
use crate::tests::world::{World, load};

const SECRET: &str = "sticky.secret = 'sixteen characters'";
const ID_IN_COOKIE: &str = "sticky.session.cookie = 'id'";
const ID_IN_HEADER: &str = "sticky.session.header = 'x-id'";

/// A client that returns the cookies and the session id that it was given.
#[derive(Default)]
struct Visitor {
    cookies: BTreeMap<String, String>,
    id: Option<String>,
}

impl Visitor {
    /// Sends a request, and returns the number of the backend that has responded.
    fn visit(&mut self, world: &mut World) -> u8 {
        let mut head = "GET / HTTP/1.1\r\nHost: h\r\n".to_owned();
        head.extend(
            self.cookies
                .values()
                .map(|cookie| format!("Cookie: {cookie}\r\n")),
        );
        head.extend(self.id.iter().map(|id| format!("X-Id: {id}\r\n")));
        let client = world.connect();
        let response = world.ask(&client, &format!("{head}\r\n")).unwrap();
        for (_, field) in response
            .fields
            .iter()
            .filter(|(name, _)| name == "set-cookie")
        {
            let cookie = field.split(';').next().unwrap();
            let (name, _) = cookie.split_once('=').unwrap();
            if field.ends_with("Max-Age=0") {
                self.cookies.remove(name);
            } else {
                self.cookies.insert(name.to_owned(), cookie.to_owned());
            }
        }
        if let Some(id) = response.field("x-id") {
            self.id = Some(id.to_owned());
        }
        text(&response).parse().unwrap()
    }

    /// Returns the backend that responds to each of several requests.
    fn backend(&mut self, world: &mut World) -> u8 {
        let backends: BTreeSet<u8> = (0..6).map(|_| self.visit(world)).collect();
        assert_eq!(backends.len(), 1, "{backends:?}");
        backends.into_iter().next().unwrap()
    }
}

/// Returns a node with two workers, whose backends issue a session id only to clients without one.
fn node(sticky: &str) -> World {
    let mut world = World::with_workers(2, 0, Rule::FAIR);
    let issued = if sticky.contains(ID_IN_COOKIE) {
        "Set-Cookie: id=7"
    } else {
        "X-Id: 7"
    };
    for number in 1..=4 {
        world.backend(number, move |request, _| {
            let is_known = request.field("cookie").or(request.field("x-id")).is_some();
            let field = if is_known { "X-Known: 1" } else { issued };
            vec![send(&format!(
                "HTTP/1.1 200 OK\r\n{field}\r\nContent-Length: 1\r\n\r\n{number}"
            ))]
        });
    }
    configure(&mut world, sticky, |_| Some("ready"));
    world
}

/// Publishes a group with these keys, and with the backends that have a `state`.
fn configure(world: &mut World, keys: &str, state: impl Fn(u8) -> Option<&'static str>) {
    configure_as(world, "app", keys, state);
}

fn configure_as(
    world: &mut World,
    name: &str,
    keys: &str,
    state: impl Fn(u8) -> Option<&'static str>,
) {
    let backends: String = (1..=4)
        .filter_map(|number| {
            let state = state(number)?;
            Some(format!(
                "{{ address = '10.0.0.{number}:80', state = '{state}' }},"
            ))
        })
        .collect();
    let group = format!("policy = 'round_robin'\n{keys}\nbackend = [{backends}]");
    let text = site(0, "", &group).replace("\"app\"", &format!("'{name}'"));
    world.publish(&load(&text));
    world.run_for(millis(1));
}

/// Publishes a configuration, and lets its trial begin.
fn publish(world: &mut World, config: &Config) {
    world.publish(config);
    let (_, table) = world.tables.last().unwrap();
    if let Some(trial) = &table.trial {
        trial.open();
    }
    world.run_for(millis(1));
}

/// Returns a configuration in which the group has this name and these keys.
fn renamed(name: &str, keys: &str) -> String {
    let backends = "backends = ['10.0.0.1:80', '10.0.0.2:80', '10.0.0.3:80', '10.0.0.4:80']";
    let group = format!("policy = 'round_robin'\n{keys}\n{backends}");
    site(0, "", &group).replace("\"app\"", &format!("'{name}'"))
}

#[test]
fn session_whose_id_is_not_issued_again_moves_once() {
    for carrier in [ID_IN_COOKIE, ID_IN_HEADER] {
        for absence in [Some("maint"), None] {
            let sticky = format!("{carrier}\n{SECRET}");
            let mut world = node(&sticky);
            let mut visitor = Visitor::default();
            let first = visitor.backend(&mut world);
            let state = |number| {
                if number == first {
                    absence
                } else {
                    Some("ready")
                }
            };
            configure(&mut world, &sticky, state);
            let second = visitor.backend(&mut world);
            assert_ne!(second, first);

            // Another node agrees, also without the cookie that records the move.
            let mut other = node(&sticky);
            configure(&mut other, &sticky, state);
            let mut forgetful = Visitor {
                cookies: visitor.cookies.clone(),
                id: visitor.id.clone(),
            };
            forgetful.cookies.retain(|name, _| name == "id");
            assert_eq!(forgetful.backend(&mut other), second);

            if carrier == ID_IN_COOKIE {
                configure(&mut world, &sticky, |_| Some("ready"));
                assert_eq!(visitor.backend(&mut world), second);
            }
        }
    }
}

#[test]
fn session_that_has_returned_to_its_first_backend_stays_there() {
    let sticky = format!("{ID_IN_COOKIE}\n{SECRET}");
    let mut world = node(&sticky);
    let mut visitor = Visitor::default();
    let first = visitor.backend(&mut world);
    let mut current = first;
    for _ in 0..2 {
        configure(&mut world, &sticky, |number| {
            (number != current).then_some("ready")
        });
        current = visitor.backend(&mut world);
        configure(&mut world, &sticky, |_| Some("ready"));
        assert_eq!(visitor.backend(&mut world), current);
    }
    assert_eq!(current, first);
}

#[test]
fn session_with_its_id_in_a_cookie_does_not_move_to_a_draining_backend() {
    let sticky = format!("{ID_IN_COOKIE}\n{SECRET}");
    for step in 1..4 {
        let mut world = node(&sticky);
        let mut visitor = Visitor::default();
        let first = visitor.backend(&mut world);
        let ready = (first - 1 + step) % 4 + 1;
        configure(&mut world, &sticky, |number| {
            (number != first).then_some(if number == ready { "ready" } else { "drain" })
        });
        assert_eq!(visitor.backend(&mut world), ready);
    }
}

#[test]
fn cookie_survives_renames_of_its_group() {
    let sticky = format!("sticky.cookie = 'weir'\n{SECRET}");
    let mut world = node(&sticky);
    let mut visitor = Visitor::default();
    let first = visitor.backend(&mut world);
    let mut idle = Visitor {
        cookies: visitor.cookies.clone(),
        id: None,
    };
    for (name, keys) in [("shop", ""), ("store", "hash_name = 'app'")] {
        world.publish(&load(&renamed(name, &format!("{keys}\n{sticky}"))));
        world.run_for(millis(1));
        let cookies = visitor.cookies.len();
        assert_eq!(visitor.backend(&mut world), first);
        assert_eq!(visitor.cookies.len(), cookies + 1);
    }
    assert_eq!(idle.backend(&mut world), first);
}

#[test]
fn cookie_survives_a_rename_on_trial() {
    let sticky = format!("sticky.cookie = 'weir'\n{SECRET}");
    let current = load(&renamed("app", &sticky));
    let changed = load(&renamed("shop", &sticky));
    // The client is on trial for some of the ids.
    for id in 1..8 {
        let mut world = node(&sticky);
        let mut visitors = [(); 3].map(|()| Visitor::default());
        let backends = visitors.each_mut().map(|visitor| visitor.visit(&mut world));
        for config in [&current.with_trial(&changed, id, 50).unwrap(), &changed] {
            publish(&mut world, config);
            for (visitor, backend) in visitors.iter_mut().zip(backends).rev() {
                assert_eq!(visitor.backend(&mut world), backend);
            }
        }
    }
}

#[test]
fn session_that_begins_during_a_rename_on_trial_survives_the_revert() {
    let sticky = format!("sticky.cookie = 'weir'\n{SECRET}");
    let current = load(&renamed("app", &sticky));
    let changed = load(&renamed("shop", &sticky));
    for id in 1..8 {
        let mut world = node(&sticky);
        publish(&mut world, &current.with_trial(&changed, id, 50).unwrap());
        let mut visitors = [(); 3].map(|()| Visitor::default());
        let backends = visitors.each_mut().map(|visitor| visitor.visit(&mut world));
        publish(&mut world, &current);
        for (visitor, backend) in visitors.iter_mut().zip(backends).rev() {
            assert_eq!(visitor.backend(&mut world), backend);
        }
    }
}

#[test]
fn moved_session_stays_through_renames_of_its_group() {
    let sticky = format!("{ID_IN_COOKIE}\n{SECRET}");
    let mut world = node(&sticky);
    let mut visitor = Visitor::default();
    let first = visitor.backend(&mut world);
    configure(&mut world, &sticky, |number| {
        (number != first).then_some("ready")
    });
    let second = visitor.backend(&mut world);
    for name in ["shop", "store"] {
        world.publish(&load(&renamed(name, &sticky)));
        world.run_for(millis(1));
        assert_eq!(visitor.backend(&mut world), second);
    }
}

#[test]
fn session_that_has_moved_since_a_rename_stays_when_that_is_undone() {
    for method in ["sticky.cookie = 'weir'", ID_IN_COOKIE] {
        for absence in [Some("maint"), None] {
            let sticky = format!("{method}\n{SECRET}");
            let mut world = node(&sticky);
            let mut visitor = Visitor::default();
            let mut backend = visitor.backend(&mut world);
            for name in ["app", "shop"] {
                configure_as(&mut world, name, &sticky, |number| {
                    if number == backend {
                        absence
                    } else {
                        Some("ready")
                    }
                });
                let moved_to = visitor.backend(&mut world);
                assert_ne!(moved_to, backend);
                backend = moved_to;
            }
            configure(&mut world, &sticky, |_| Some("ready"));
            assert_eq!(visitor.backend(&mut world), backend, "{method} {absence:?}");
        }
    }
}

#[test]
fn move_keeps_the_cookie_of_a_group_that_has_the_previous_name_now() {
    let sticky = format!("sticky.cookie = 'weir'\n{SECRET}");
    let mut world = node(&sticky);
    let mut visitor = Visitor::default();
    let first = visitor.backend(&mut world);
    let cookie = visitor.cookies["weir"].clone();
    let others = format!("backends = '10.0.0.{}:80'", first % 4 + 1);
    let green = format!("[[group]]\nname = 'green'\nhash_name = 'app'\n{sticky}\n{others}");
    let text = renamed("app", &sticky).replace("group = 'app'", "group = 'green'");
    world.publish(&load(&format!("{text}\n{green}")));
    world.run_for(millis(1));
    assert_ne!(visitor.backend(&mut world), first);
    assert_eq!(visitor.cookies.get("weir"), Some(&cookie));
}

#[test]
fn session_that_moves_during_a_rename_on_trial_stays_however_that_ends() {
    let sticky = format!("sticky.cookie = 'weir'\n{SECRET}");
    for id in 1..8 {
        for last_name in ["app", "shop"] {
            let mut world = node(&sticky);
            let mut visitor = Visitor::default();
            let first = visitor.backend(&mut world);
            let without_first =
                |name| load(&renamed(name, &sticky).replace(&format!(".{first}:"), ".9:"));
            world.backend(9, |_, _| {
                vec![send("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n9")]
            });
            let trial = without_first("app").with_trial(&without_first("shop"), id, 50);
            publish(&mut world, &trial.unwrap());
            let second = visitor.backend(&mut world);
            let all =
                renamed(last_name, &sticky).replace("backends = [", "backends = ['10.0.0.9:80', ");
            publish(&mut world, &load(&all));
            assert_eq!(visitor.backend(&mut world), second, "{id} {last_name}");
        }
    }
}

#[test]
fn session_survives_the_replacement_of_the_secret() {
    let secrets = "sticky.secret = ['the next sixteen ones', 'sixteen characters']";
    for method in ["sticky.cookie = 'weir'", ID_IN_COOKIE, ID_IN_HEADER] {
        let mut world = node(&format!("{method}\n{SECRET}"));
        let mut early = Visitor::default();
        let first = early.backend(&mut world);
        configure(&mut world, &format!("{method}\n{secrets}"), |_| {
            Some("ready")
        });
        assert_eq!(early.backend(&mut world), first, "{method}");

        let mut late = Visitor::default();
        let second = late.backend(&mut world);
        let replaced = format!("{method}\nsticky.secret = 'the next sixteen ones'");
        configure(&mut world, &replaced, |_| Some("ready"));
        assert_eq!(late.backend(&mut world), second, "{method}");
        if !method.contains("session") {
            let cookies = early.cookies.clone();
            assert_eq!(early.backend(&mut world), first);
            assert_eq!(early.cookies, cookies);
        }
    }
}
