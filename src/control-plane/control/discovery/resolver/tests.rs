//! Tests for merging answers, the schedule, and the system's files.

use std::sync::Arc;

use hickory_resolver::proto::rr::Name;
use proptest::prelude::*;

use super::schedule::LookupOutcome::{Answered, Failed};
use super::schedule::Schedule;
use super::system::candidates;
use super::*;

fn host(name: &str) -> Question {
    Question::Host(name.into(), 80)
}

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn dns(resolver: DnsResolver) -> Dns {
    Dns {
        resolver,
        servers: Vec::new(),
        refresh: Duration::from_secs(30),
        min_ttl: Duration::from_secs(1),
        ..Dns::default()
    }
}

fn addresses(strings: &[&str]) -> Result<CachedAnswer, String> {
    let found = strings.iter().map(|text| address(text)).collect();
    Ok(CachedAnswer::new(DnsAnswer::Addresses(found), None))
}

#[tokio::test]
async fn failed_lookup_does_not_affect_other_names() {
    for resolver in [DnsResolver::Dns, DnsResolver::System] {
        let asker = Asker::new(&dns(resolver));
        let questions = (0..2 * LOOKUPS_MAX).map(|_| host("localhost"));
        let questions = questions.chain([host("no-such-name.invalid")]).collect();
        let round = resolve(
            asker,
            questions,
            Resolved::default(),
            LookupLimits::new(&Config::default()),
        )
        .await;
        let resolved = round.added_to(&Resolved::default());
        let found = resolved.addresses("localhost", 80);
        assert!(found.contains(&address("127.0.0.1:80")), "{found:?}");
        assert!(resolved.addresses("no-such-name.invalid", 80).is_empty());
        let failed: Vec<_> = round.failures().map(|(question, _)| question).collect();
        assert_eq!(failed, [&host("no-such-name.invalid")]);
    }
}

#[tokio::test]
async fn lookups_without_an_answer_fail_when_the_round_times_out() {
    let asker = Asker::new(&dns(DnsResolver::Dns));
    let questions = vec![host("localhost"); 3];
    let limits = LookupLimits {
        concurrent: LOOKUPS_MAX,
        round: Duration::ZERO,
    };
    let round = resolve(asker, questions, Resolved::default(), limits).await;
    assert_eq!(round.failures().count(), 3);
}

#[test]
fn failed_lookup_keeps_addresses_and_unused_names_are_dropped() {
    let mut before = Resolved::default();
    before.insert("a", 80, vec![address("10.0.0.1:80")]);
    before.insert("b", 80, vec![address("10.0.0.2:80")]);
    before.insert("c", 80, vec![address("10.0.0.3:80")]);
    let target = SrvTarget {
        host: "t".into(),
        port: 1,
        priority: 0,
        weight: 0,
        addresses: vec![address("10.0.0.4:1")],
    };
    before.insert_service("s", vec![target.clone()]);
    let round = Resolutions::from_answers(vec![
        (host("a"), Err("timeout".into())),
        (host("b"), addresses(&["10.0.0.9:80"])),
        (host("new"), Err("timeout".into())),
        (Question::Service("s".into()), Err("timeout".into())),
    ]);
    let known = round.added_to(&before);
    assert_eq!(known.addresses("a", 80), [address("10.0.0.1:80")]);
    assert_eq!(known.addresses("b", 80), [address("10.0.0.9:80")]);
    assert_eq!(known.service("s"), [target]);
    assert!(known.knows("new", 80) && known.addresses("new", 80).is_empty());
    let config = "[[site]]\ngroup = \"app\"\n[[listener]]\nname = \"web\"\n\
        address = \"127.0.0.1:1\"\n\
                  [[group]]\nname = \"app\"\nbackends = [\"a:80\", \"d:80\"]\n\
                  [[group.backend]]\nsrv = \"s\"\n";
    let config = weir_config::load(config, "weir.toml").unwrap();
    let retained = retained(&config, &known);
    assert_eq!(retained.addresses("a", 80), [address("10.0.0.1:80")]);
    assert!(!retained.knows("b", 80) && !retained.knows("c", 80));
    assert!(retained.knows_service("s"));
    assert_eq!(unknown(&config, &retained), [host("d")]);
}

#[test]
fn search_list_is_tried_in_the_order_of_getaddrinfo() {
    let name = |text: &str| Name::from_str_relaxed(text).unwrap();
    let search = ["ns.svc.local", "svc.local."].map(name);
    for (asked, ndots, expected) in [
        (
            "app",
            1,
            &["app.ns.svc.local.", "app.svc.local.", "app."][..],
        ),
        (
            "app.a",
            1,
            &["app.a.", "app.a.ns.svc.local.", "app.a.svc.local."],
        ),
        (
            "app.a",
            2,
            &["app.a.ns.svc.local.", "app.a.svc.local.", "app.a."],
        ),
        ("app.a.", 5, &["app.a."]),
    ] {
        let found = candidates(&name(asked), &search, ndots);
        let found: Vec<String> = found.iter().map(Name::to_ascii).collect();
        assert_eq!(found, expected);
    }
    let long = name(&["a"; 124].join("."));
    assert_eq!(candidates(&long, &search, 1).len(), 1);
}

#[test]
fn lookup_is_repeated_after_its_ttl_and_backs_off_after_failures() {
    let (least, most) = (Duration::from_secs(1), Duration::from_secs(30));
    let mut schedule = Schedule::new(&dns(DnsResolver::Dns));
    let start = Instant::now();
    let question = host("a");
    schedule.follow(
        std::slice::from_ref(&question),
        &dns(DnsResolver::Dns),
        start,
    );
    assert_eq!(schedule.take_due(8, start), std::slice::from_ref(&question));
    assert!(schedule.take_due(8, start).is_empty(), "it is in flight");
    for (outcome, pause) in [
        (
            Answered(Some(Duration::from_secs(5))),
            Duration::from_secs(5),
        ),
        (Answered(Some(Duration::ZERO)), least),
        (Answered(Some(Duration::from_secs(300))), most),
        (Answered(None), most),
        (Failed, least),
        (Failed, 2 * least),
        (Failed, 4 * least),
        (Answered(None), most),
        (Failed, least),
    ] {
        assert!(schedule.answered(&question, outcome, start));
        assert_eq!(schedule.next_due(), Some(start + pause));
    }
    schedule.follow(&[], &dns(DnsResolver::Dns), start);
    assert!(
        !schedule.answered(&question, Answered(None), start),
        "it is no longer followed"
    );
    assert_eq!(schedule.next_due(), None);
}

#[test]
fn name_whose_address_fails_is_looked_up_early_but_not_before_min_ttl() {
    let dns = dns(DnsResolver::Dns);
    let start = Instant::now();
    let at = |seconds| start + Duration::from_secs(seconds);
    let question = host("a");
    let mut schedule = Schedule::new(&dns);
    schedule.follow(std::slice::from_ref(&question), &dns, start);
    schedule.answered(&question, Answered(None), start);
    schedule.hasten(|_| false);
    assert_eq!(schedule.next_due(), Some(at(30)));
    // A container that is being replaced has no name. Its failures are reported as rarely as
    // without early lookups.
    let mut reported = Vec::new();
    for second in 1..=20 {
        schedule.hasten(|_| true);
        assert_eq!(schedule.next_due(), Some(at(second)));
        assert_eq!(schedule.take_due(8, at(second)).len(), 1);
        schedule.hasten(|_| true);
        assert!(schedule.take_due(8, at(second)).is_empty(), "in flight");
        if schedule.answered(&question, Failed, at(second)) {
            reported.push(second);
        }
    }
    assert_eq!(reported, [1, 2, 4, 8, 16]);
    assert!(schedule.answered(&question, Answered(None), at(21)));
    schedule.rest(&question, at(40));
    schedule.hasten(|_| true);
    assert_eq!(schedule.next_due(), Some(at(40)));
}

proptest! {
    #[test]
    fn every_name_is_looked_up_again_within_the_refresh_interval(
        answers in proptest::collection::vec(
            proptest::option::of(proptest::option::of(0_u64..100_000)), 1..60,
        ),
        room in 1_usize..4,
    ) {
        let dns = dns(DnsResolver::Dns);
        let mut schedule = Schedule::new(&dns);
        let mut now = Instant::now();
        let questions: Vec<_> = ["a", "b", "c"].map(host).to_vec();
        schedule.follow(&questions, &dns, now);
        for answer in answers {
            let due = schedule.next_due().unwrap();
            prop_assert!(due <= now + dns.refresh);
            now = now.max(due);
            let taken = schedule.take_due(room, now);
            prop_assert!((1..=room).contains(&taken.len()));
            for question in taken {
                let outcome = match answer {
                    Some(millis) => Answered(millis.map(Duration::from_millis)),
                    None => Failed,
                };
                prop_assert!(schedule.answered(&question, outcome, now));
            }
            let next = schedule.next_due().unwrap();
            prop_assert!(next <= now + dns.refresh);
        }
    }
}

/// The server responds only after the query was sent again, but within the time limit.
#[tokio::test]
async fn slow_answer_is_used_within_the_timeout() {
    let server = Arc::new(tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap());
    let mut dns = dns(DnsResolver::Dns);
    dns.servers = vec![server.local_addr().unwrap()];
    dns.timeout = Duration::from_secs(1);
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((length, client)) = server.recv_from(&mut query).await {
            let (server, response) = (Arc::clone(&server), response_to(&query[..length]));
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(700)).await;
                let _ = server.send_to(&response, client).await;
            });
        }
    });
    let answer = Asker::new(&dns).ask(&host("slow.test."), &Resolved::default());
    let found = answer.await.unwrap().found;
    assert_eq!(found, DnsAnswer::Addresses(vec![address("10.0.0.1:80")]));
}

#[tokio::test]
async fn slow_names_of_a_tenant_hold_up_neither_other_names_nor_a_change() {
    let silent = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut config = weir_config::load("[kubernetes]", "weir.toml").unwrap();
    config.dns.servers = vec![silent.local_addr().unwrap()];
    let slow = (0..LOOKUPS_MAX).map(|number| host(&format!("slow{number}.test.")));
    let questions = slow.chain([host("localhost")]).collect();
    let limits = LookupLimits::new(&config);
    let round = resolve(
        Asker::new(&config.dns),
        questions,
        Resolved::default(),
        limits,
    )
    .await;
    assert_eq!(round.failures().count(), LOOKUPS_MAX);
    assert!(
        round
            .failures()
            .all(|(_, why)| why.contains("the round ended"))
    );
}

#[tokio::test]
async fn name_of_a_login_that_no_longer_exists_loses_its_address_at_once() {
    let text = "[[site]]\nbackends = '10.0.0.2:80'\n\
                forward_auth.url = 'http://login.test:80/'";
    let config = weir_config::load(text, "weir.toml").unwrap();
    let mut known = Resolved::default();
    known.insert("login.test", 80, vec![address("10.0.0.1:80")]);
    let mut result = (host("login.test"), addresses(&[]));
    let health = crate::health::HealthHandle::new(&Arc::default());
    NameStates::default().complete(&mut result, &config, &known, &health);
    assert!(result.1.unwrap().found.addresses().is_empty());
}

#[tokio::test]
async fn search_domain_of_a_name_outlasts_a_failure_and_an_upgrade() {
    let config = weir_config::load("[[site]]\nbackends = 'app:80'", "weir.toml").unwrap();
    let health = crate::health::HealthHandle::new(&Arc::default());
    let names = NameStates::default();
    let mut known = Resolved::default();
    let mut found = addresses(&["10.0.0.1:80"]).unwrap();
    found.full_name = Some("app.prod.".to_owned());
    for answer in [Ok(found), Err("SERVFAIL".to_owned())] {
        let mut result = (host("app"), answer);
        names.complete(&mut result, &config, &known, &health);
        known = retained(
            &config,
            &Resolutions::from_answers(vec![result]).added_to(&known),
        );
    }
    let inherited = NameStates::default().inherit(&names.hand_over(&known));
    assert_eq!(inherited.full_name("app"), Some("app.prod."));
}

/// Returns a response with the address 10.0.0.1 or, to a query for AAAA, without an address.
fn response_to(query: &[u8]) -> Vec<u8> {
    let name_end = 13 + query[12..].iter().position(|byte| *byte == 0).unwrap();
    let is_a = query[name_end..name_end + 2] == [0, 1];
    let mut response = query[..2].to_vec();
    response.extend([0x81, 0x80, 0, 1, 0, u8::from(is_a), 0, 0, 0, 0]);
    response.extend(&query[12..name_end + 4]);
    if is_a {
        response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 10, 0, 0, 1]);
    }
    response
}

#[test]
fn many_names_share_the_memory_for_addresses() {
    let mut before = Resolved::default();
    (0..=u16::MAX).for_each(|port| before.insert("a.test", port, Vec::new()));
    let addresses = (0..100).map(|host| ([10, 0, 0, host], 80).into()).collect();
    let answer = CachedAnswer::new(DnsAnswer::Addresses(addresses), None);
    let question = Question::Host("a.test".into(), 80);
    let known = Resolutions::from_answers(vec![(question, Ok(answer))]).added_to(&before);
    assert_eq!(known.addresses("a.test", 80).len(), 16);
}
