//! Truncated and slow responses. A response that has begun is not retried, so these tests check
//! that few requests are affected and that no client takes a partial response for a complete one.

use std::time::Duration;

use crate::between::Fault;
use crate::fleet::{Fleet, Size};
use crate::support::{Broken, Settings};
use crate::tally::Tally;

const BEHIND: usize = 3;

fn fleet() -> Fleet {
    Fleet::start(Settings::http_to(&[]), &[] as &[(&str, &str)], &[BEHIND])
}

#[test]
fn truncated_heads_fail_few_requests_until_the_backend_is_down() {
    let size = Size::wanted();
    let fleet = fleet();
    let load = fleet.load(size.rate, false);
    load.run_for(size.pause);
    fleet.between[&BEHIND].set(Fault::Truncate(20));
    fleet.becomes(BEHIND, "down");
    load.run_for(size.pause);
    let tally = Tally::of(load.stop());
    eprintln!("truncated heads: {tally}");
    let lost = tally.lost();
    assert!(lost.iter().all(|record| record.status == 502), "{lost:?}");
    // Five consecutive failures eject the backend; requests in flight at that moment may fail too.
    let most = 5 + usize::try_from(size.rate / 1000).unwrap() * 2 + 10;
    assert!((5..=most).contains(&lost.len()), "{} lost", lost.len());
}

#[test]
fn truncated_body_closes_the_client_connection() {
    let fleet = fleet();
    // Truncates responses in the middle of their body, which has two bytes.
    let mut client = fleet.proxy.client();
    let whole = client.get("/").head.raw.len();
    let received = whole_head_upstream();
    assert!(received < whole, "weir adds header fields");
    fleet.between[&BEHIND].set(Fault::Truncate(received + 1));
    let mut broken = 0;
    for _ in 0..20 {
        let mut client = fleet.proxy.client();
        client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
        match client.try_response() {
            Ok(response) => assert_eq!((response.status(), response.body.len()), (200, 2)),
            Err(Broken::Truncated(1) | Broken::Reset) => broken += 1,
            Err(other) => panic!("{other:?}"),
        }
    }
    assert!(broken >= 1);
}

/// Returns the length of the response head that a backend sends.
fn whole_head_upstream() -> usize {
    "HTTP/1.1 200 Any\r\nContent-Length: 2\r\n\r\n".len()
}

#[test]
fn trickling_responses_arrive_whole() {
    let size = Size::wanted();
    let fleet = fleet();
    let load = fleet.load(size.rate.min(1000), false);
    load.run_for(size.pause);
    fleet.between[&BEHIND].set(Fault::Trickle(10, Duration::from_millis(20)));
    load.run_for(size.pause * 2);
    fleet.between[&BEHIND].set(Fault::None);
    let tally = Tally::of(load.stop());
    eprintln!("trickling responses: {tally}");
    assert!(tally.lost().is_empty(), "{:?}", tally.lost());
    // A tenth of the responses arrive in four parts, with a pause of 20 ms before each.
    assert!(tally.permille(999) >= Duration::from_millis(80), "{tally}");
}
