//! The time and the reason of a wait in the access log.

use weir_balance::backends::availability::Availability;
use weir_base::decision::WaitReason;
use weir_telemetry::access_log::AccessRecord;
use weir_telemetry::access_log::frame::RecordReader;

use crate::tests::auto_limit::{AUTO_WITH_ONE_CLIENT, cap_the_only_client};
use crate::tests::peers::{Act, Service};
use crate::tests::rule::Fate;
use crate::tests::site::{Caller, WEB, millis, reply, request, send, site};
use crate::tests::world::{World, load};

/// A site whose backend responds after 300 ms, with its access log.
struct LoggedSite {
    world: World,
    log: RecordReader,
}

#[test]
fn only_the_request_that_waits_has_a_time_and_the_limit_that_it_waits_for() {
    let backend = |keys| format!("backend = [{{ address = '10.0.0.1:80', {keys} }}]");
    for (group, reason) in [
        (backend("requests_max = 1"), WaitReason::RequestsMax),
        (
            backend("requests_max = 1, connections_max = 1"),
            WaitReason::RequestsMax,
        ),
        (
            backend("requests_max = 5, connections_max = 1"),
            WaitReason::ConnectionsMax,
        ),
        (
            backend("connections_max = 5") + "\nrequests_max = 1",
            WaitReason::RequestsMax,
        ),
        (
            backend("requests_max = 5") + "\nbreaker.connections_max = 1",
            WaitReason::ConnectionsMax,
        ),
    ] {
        let mut logged = LoggedSite::new(&site(0, "", &group));
        let _clients = [logged.begin(), logged.begin()];
        let waits = [(200, 0, None), (200, 3, Some(reason))];
        assert_eq!(logged.waits(), waits, "{group}");
    }
}

#[test]
fn reported_capacity_is_the_reason_if_it_is_below_the_configured_limit() {
    let group = "backend = [{ address = '10.0.0.1:80', requests_max = 5 }]";
    let mut logged = LoggedSite::new(&site(0, "", group));
    let standing = &logged.world.tables[0].1.groups[0].backends()[0].standing;
    standing.set(Availability {
        capacity: Some(1),
        ..standing.get()
    });
    let _clients = [logged.begin(), logged.begin()];
    let reason = Some(WaitReason::ReportedCapacity);
    assert_eq!(logged.waits()[1], (200, 3, reason));
}

#[test]
fn wait_is_logged_if_the_client_leaves_or_is_rejected() {
    let group = "requests_max = 1\nqueue.timeout = '200ms'";
    let mut logged = LoggedSite::new(&site(1, "", group));
    let clients = [logged.begin(), logged.begin(), logged.begin()];
    let acts = vec![Act::Wait(100_000), Act::Close];
    logged.world.go_on(&clients[1], acts);
    let reason = Some(WaitReason::RequestsMax);
    let waits = [(499, 1, reason), (503, 2, reason), (200, 0, None)];
    assert_eq!(logged.waits(), waits);
}

#[test]
fn adaptive_limit_is_the_reason_while_it_is_in_force() {
    let mut logged = LoggedSite::new(&site(1, "", AUTO_WITH_ONE_CLIENT));
    cap_the_only_client(&logged.world);
    let _clients = [logged.begin(), logged.begin()];
    assert_eq!(logged.waits()[1], (200, 3, Some(WaitReason::AdaptiveLimit)));
}

#[test]
fn restart_is_the_reason_although_the_group_has_a_limit() {
    let mut logged = LoggedSite::new(&site(1, "", "requests_max = 1"));
    logged.world.refuse(1);
    let _client = logged.begin();
    logged.world.run_for(millis(480));
    logged.world.decide(1, Fate::Fine);
    assert_eq!(logged.waits(), [(200, 5, Some(WaitReason::Restart))]);
}

#[test]
fn first_checks_are_the_reason_while_the_group_awaits_them() {
    let mut logged = LoggedSite::new(&site(1, "", "requests_max = 1"));
    let group = &logged.world.tables[0].1.groups[0];
    group.standing().set_awaits_checks(true);
    let _clients = [logged.begin(), logged.begin()];
    assert_eq!(logged.waits()[1], (200, 3, Some(WaitReason::FirstChecks)));
}

#[test]
fn hold_stays_the_reason_after_a_shorter_wait_for_a_limit() {
    let config = |holds: &str| {
        format!(
            "[[listener]]\nname = 'web'\naddress = '{WEB}'\n[[site]]\nshard = 't'\n\
             [[group]]\nname = 'g'\nbackends = '10.0.0.1:80'\nrequests_max = 1\n\
             [[shard]]\nname = 't'\nkey.query = 't'\nstateful = true\n\
             map = [{{ key = 'a', group = 'g' }}]\n{holds}"
        )
    };
    let mut logged = LoggedSite::new(&config("holds = [{ key = 'a', id = 7, limit = '30s' }]"));
    let _clients = [logged.begin(), logged.begin()];
    logged.world.run_for(millis(1_000));
    logged.world.publish(&load(&config("")));
    let reason = Some(WaitReason::Hold);
    assert_eq!(logged.waits(), [(200, 10, reason), (200, 13, reason)]);
}

#[test]
fn relayed_connection_has_its_wait_too() {
    let group = "backend = [{ address = '10.0.0.1:80', connections_max = 1 }]";
    let mut logged = LoggedSite::new(&site(0, "protocol = \"tcp\"", group));
    let respond = Box::new(|_: &mut _, _: &_, _| vec![Act::Echo, Act::Close]);
    logged.world.serve("10.0.0.1:80", Service::Plain, respond);
    let _clients = [300_000, 500_000].map(|micros| {
        let client = logged
            .world
            .client(WEB, vec![Act::Wait(micros), Act::Close]);
        logged.world.run_for(millis(1));
        client
    });
    let reason = Some(WaitReason::ConnectionsMax);
    assert_eq!(logged.waits(), [(0, 0, None), (0, 3, reason)]);
}

impl LoggedSite {
    fn new(config: &str) -> LoggedSite {
        let (mut world, log) = World::with_log();
        world.backend(1, |_, _| vec![Act::Wait(300_000), reply("")]);
        world.publish(&load(config));
        world.run_for(millis(1));
        LoggedSite { world, log }
    }

    fn begin(&mut self) -> Caller {
        let client = self.world.connect();
        let acts = vec![send(&request("GET", "/?t=a"))];
        self.world.go_on(&client, acts);
        self.world.run_for(millis(1));
        client
    }

    /// Lets all requests end. Returns the status of each, its wait in tenths of a second, and the
    /// reason for that.
    fn waits(&mut self) -> Vec<(u16, u64, Option<WaitReason>)> {
        self.world.run_for(millis(2_000));
        let mut waits = Vec::new();
        self.log.drain(|record: &AccessRecord, _| {
            let tenths = (record.queue_micros + 50_000) / 100_000;
            waits.push((record.status, tenths, record.queue_reason));
            true
        });
        waits
    }
}
