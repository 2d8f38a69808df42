//! State follows what an object is, not its name or its position.

use weir_balance::route::site::Route;
use weir_balance::table::Group;
use weir_base::id::{BackendSlot, GroupSlot};

use super::*;

const WEB: &str = "[[listener]]\nname = 'web'\naddress = '127.0.0.1:80'\n";

/// Plans these configurations one after the other.
fn plans<const N: usize>(strings: [String; N]) -> ([Plan; N], Registry) {
    let mut registry = Registry::new(1);
    let mut epoch = 0;
    let plans = strings.map(|text| {
        epoch += 1;
        plan(
            &load(&text),
            &Resolved::default(),
            Epoch(epoch),
            &mut registry,
        )
    });
    (plans, registry)
}

/// Returns a configuration with a site for each group, given by its name and its ports.
fn groups(groups: &[(&str, &[u16])]) -> String {
    let mut text = WEB.to_owned();
    for (name, ports) in groups {
        text += &format!("[[site]]\nhosts = '{name}'\ngroup = '{name}'\n");
        text += "route = [{ path = '/a', group = '@', require = 'gpu' }]\n";
        text = text.replace('@', name) + &format!("[[group]]\nname = '{name}'\n");
        for port in *ports {
            text += &format!("[[group.backend]]\naddress = '10.0.0.1:{port}'\nlabels = ['gpu']\n");
        }
    }
    text
}

fn slots(group: &Group) -> (GroupSlot, Vec<BackendSlot>) {
    let backends = group.backends().iter();
    (group.slot(), backends.map(|backend| backend.slot).collect())
}

fn first_listener(plan: &Plan) -> &Listener {
    plan.table.listeners.iter().flatten().next().unwrap()
}

fn route<'p>(plan: &'p Plan, path: &str) -> &'p Route {
    let listener = first_listener(plan);
    let request = Plain {
        host: b"a",
        path: path.as_bytes(),
    };
    listener.route(listener.choose(&request).unwrap())
}

fn rate_ids(route: &Route) -> Vec<u64> {
    let rates = route.access.as_ref().unwrap().rates();
    rates.iter().map(|rate| rate.id()).collect()
}

/// Returns a site whose routes have no names, and these prefixes and rate limits.
fn routes(routes: &[(&str, &str)]) -> String {
    let mut text = format!("{WEB}[[site]]\nhosts = 'a'\nbackends = '10.0.0.1:80'\n");
    for (prefix, limits) in routes {
        text += &format!("[[site.route]]\npath_prefix = {prefix}\nrate_limit = [{limits}]\n");
    }
    text
}

const HOURLY: &str = "{ requests = 2, per = '1h' }";

#[test]
fn renamed_group_keeps_its_slots_and_those_of_its_subsets() {
    let ([before, after], registry) =
        plans([groups(&[("old", &[1, 2])]), groups(&[("new", &[1, 2, 3])])]);
    assert_eq!(after.table.groups.len(), 2);
    for (before, after) in before.table.groups.iter().zip(&after.table.groups) {
        assert_eq!(after.slot(), before.slot());
        assert_eq!(slots(after).1[..2], slots(before).1);
    }
    assert!(registry.backends().all(|entry| *entry.group == *"new"));
}

#[test]
fn groups_that_exist_side_by_side_share_no_slots() {
    let first = groups(&[("blue", &[1]), ("green", &[2])]);
    for next in [
        groups(&[("blue", &[2]), ("green", &[1])]),
        groups(&[("blue", &[3]), ("green", &[2]), ("red", &[1])]),
        groups(&[("green", &[1])]),
    ] {
        let ([before, after], _) = plans([first.clone(), next]);
        let of_blue = before.table.groups[0].backends()[0].slot;
        let mut backends = after.table.groups.iter().flat_map(|group| group.backends());
        assert!(backends.all(|backend| backend.slot != of_blue));
    }
}

#[test]
fn group_that_takes_the_name_of_a_removed_one_keeps_its_own_slots() {
    let ([first, _, last], registry) = plans([
        groups(&[("blue", &[1]), ("green", &[1])]),
        groups(&[("green", &[1])]),
        groups(&[("blue", &[1])]),
    ]);
    assert_eq!(slots(&last.table.groups[0]), slots(&first.table.groups[1]));
    assert_eq!(registry.backends().count(), 1, "metrics show it once");
}

#[test]
fn renamed_listener_keeps_its_socket_limit_and_counters() {
    let text = groups(&[("app", &[1])]);
    let ([before, after], registry) = plans([text.clone(), text.replace("'web'", "'www'")]);
    assert!(after.open.is_empty() && after.closed.is_empty());
    let [before, after] = [&before, &after].map(first_listener);
    assert!(Arc::ptr_eq(&before.clients.gate, &after.clients.gate));
    assert_eq!(
        before.fallback.account.serial,
        after.fallback.account.serial
    );
    let names: Vec<_> = registry.listeners().map(|entry| entry.name).collect();
    assert_eq!(names, ["www".into()]);
}

#[test]
fn address_that_passes_to_another_listener_keeps_its_socket_but_not_the_limit() {
    let apart = groups(&[("app", &[1])]) + &WEB.replace("web", "api").replace(":80", ":81");
    let both = "['127.0.0.1:80', '127.0.0.1:81']";
    let together = groups(&[("app", &[1])]).replace("'127.0.0.1:80'", both);
    let ([_, after], _) = plans([together, apart]);
    assert!(after.open.is_empty() && after.closed.is_empty());
    let [web, api] = [0, 1].map(|slot| after.table.listener(ListenerSlot(slot)).unwrap());
    assert!(!Arc::ptr_eq(&web.clients.gate, &api.clients.gate));
}

#[test]
fn unnamed_route_keeps_its_limit_and_counters_behind_a_new_one() {
    let second = routes(&[("'/signup'", HOURLY), ("['/in', '/login']", HOURLY)]);
    let first = routes(&[("['/login', '/in']", HOURLY)]);
    let ([before, after], registry) = plans([first, second]);
    let login = route(&before, "/login");
    assert_eq!(rate_ids(route(&after, "/login")), rate_ids(login));
    assert_ne!(rate_ids(route(&after, "/signup")), rate_ids(login));
    let mut entries = registry.routes();
    let entry = entries.find(|entry| entry.account.serial == login.account.serial);
    assert_eq!(&*entry.unwrap().name, "route-2");
}

#[test]
fn nodes_of_a_cluster_agree_on_limits_whatever_they_have_served_before() {
    let cluster = "[cluster]\nbind = '10.0.0.1:7946'\nkey_file = '/k'\n";
    let first = routes(&[("'/login'", HOURLY)]) + cluster;
    let second = routes(&[("'/signup'", HOURLY), ("'/login'", HOURLY)]) + cluster;
    let ([before, after], _) = plans([first, second.clone()]);
    let ([fresh], _) = plans([second]);
    let [before, after, fresh] =
        [before, after, fresh].map(|plan| rate_ids(route(&plan, "/login")));
    assert_eq!((&after, &fresh), (&before, &before));
}

#[test]
fn rate_limits_follow_renames_and_stay_apart_from_those_of_the_old_name() {
    let limit = format!("rate_limit = {HOURLY}\n");
    let text =
        routes(&[("'/a'", HOURLY)]).replace("[[site]]\n", &format!("{limit}[[site]]\n{limit}"));
    let renamed = text
        .replace("hosts = 'a'", "hosts = ['b', 'a']")
        .replace("'web'", "'www'");
    let other = format!("[[site]]\nname = 'a'\nhosts = 'c'\nbackends = '10.0.0.2:80'\n{limit}");
    let ([before, after, last], _) = plans([text, renamed.clone(), renamed + &other]);
    let ids = |plan| -> Vec<u64> {
        let listener = first_listener(plan);
        let of_sites = listener
            .sites
            .iter()
            .filter_map(|site| site.access.as_deref());
        let rules = listener.clients.access.iter().chain(of_sites);
        let ids = rules.map(|rules| rules.rates()[0].id());
        ids.chain(rate_ids(route(plan, "/a"))).collect()
    };
    assert_eq!(ids(&after), ids(&before));
    assert_eq!(std::collections::BTreeSet::from_iter(ids(&last)).len(), 4);
}

#[test]
fn listener_that_takes_over_a_unix_socket_is_warned_of_its_permissions() {
    let text = groups(&[("app", &[1])]).replace("127.0.0.1:80", "unix:/run/web.sock");
    let private = text.replace("'web'", "'internal'\nunix_socket = { mode = '600' }");
    let ([before, after], _) = plans([text, private]);
    assert_eq!(before.warnings, []);
    let listener = "internal".into();
    assert_eq!(after.warnings, [PlanWarning::SocketFileKept { listener }]);
}

#[test]
fn removed_route_does_not_share_its_name_in_metrics() {
    let both = routes(&[("'/signup'", HOURLY), ("'/login'", HOURLY)]);
    let (_, registry) = plans([both, routes(&[("'/login'", HOURLY)])]);
    let named = registry.routes().filter(|entry| *entry.name == *"route-1");
    assert_eq!(named.count(), 1);
}

#[test]
fn rate_limit_keeps_its_counts_behind_new_ones_and_with_another_rate() {
    let others = "{ requests = 1 }, { requests = 9, per = '1h' }, \
                  { requests = 1, per = '1h', key = { header = 'x-key' } }";
    let ([before, after], _) = plans([
        routes(&[("'/a'", HOURLY)]),
        routes(&[("'/a'", &format!("{others}, {{ requests = 3, per = '1h' }}"))]),
    ]);
    let kept = rate_ids(route(&before, "/a"))[0];
    let ids = rate_ids(route(&after, "/a"));
    assert_eq!(ids.iter().position(|id| *id == kept), Some(3));
}

#[test]
fn site_keeps_its_counters_and_backends_with_a_new_first_host() {
    let text = routes(&[("'/a'", HOURLY)]);
    let renamed = text.replace("hosts = 'a'", "hosts = ['b', 'a']");
    let ([before, after], _) = plans([text, renamed]);
    for path in ["/a", "/other"] {
        let serial = route(&before, path).account.serial;
        assert_eq!(route(&after, path).account.serial, serial);
    }
    assert_eq!(
        slots(&after.table.groups[0]),
        slots(&before.table.groups[0])
    );
}
