//! Attacks on HTTP/2, each on several connections at once. The unit tests of `http` check how each
//! one ends.

use serde_json::Value;

use super::load;
use crate::support::{Proxy, Settings, Upstream, Wire, observe};

/// Connections that attack together.
const ATTACKERS: usize = 10;

/// Repetitions of the frames of an attack. Connections that are closed end it earlier.
const REPETITIONS_MAX: u64 = 20_000;

/// Bytes of memory that an attack may take. Blocks for what arrives at the same time are part of
/// it: an unoptimised worker needs more of them, because it is slower than its clients.
const GROWTH_MAX: u64 = 24 << 20;

fn bytes_of(attack: &Value, key: &str) -> Vec<u8> {
    let text = attack[key].as_str().unwrap();
    let byte = |at| u8::from_str_radix(&text[at..at + 2], 16).unwrap();
    (0..text.len()).step_by(2).map(byte).collect()
}

/// Returns the frames of one repetition.
fn repetition(attack: &Value, number: u64) -> Vec<u8> {
    let vary = attack["vary"].as_str().unwrap_or_default();
    if vary.starts_with("CONTINUATION") {
        let name = format!("x{number}");
        let field = [&[0, name.len() as u8], name.as_bytes(), b"\x011"].concat();
        return [&[0, 0, field.len() as u8, 9, 0, 0, 0, 0, 1], &field[..]].concat();
    }
    let mut frames = bytes_of(attack, "repeat_hex");
    let mut at = 0;
    while vary == "stream id += 2" && at < frames.len() {
        let stream = u32::from_be_bytes(frames[at + 5..at + 9].try_into().unwrap());
        let stream = stream + 2 * number as u32;
        frames[at + 5..at + 9].copy_from_slice(&stream.to_be_bytes());
        at += 9 + usize::from(frames[at + 1]) * 256 + usize::from(frames[at + 2]);
    }
    frames
}

fn begin(attack: &Value, proxy: &Proxy) -> Wire {
    let mut wire = Wire::connect(proxy.address());
    let count = attack["count"].as_u64().unwrap().min(REPETITIONS_MAX);
    let mut packet = bytes_of(attack, "setup_hex");
    for number in 0..count {
        packet.extend(repetition(attack, number));
        if packet.len() > 16_000 && !wire.try_send(std::mem::take(&mut packet)) {
            return wire;
        }
    }
    wire.try_send(packet);
    wire
}

#[test]
#[ignore = "takes a while"]
fn attacks_take_little_memory_and_other_clients_are_served() {
    let upstream = Upstream::named("a");
    let proxy = Settings::http_to(&[&upstream]).with("http2", "{}").start();
    let mut client = proxy.client();
    (0..50).for_each(|_| assert_eq!(client.get("/").status(), 200));
    let start = observe::resident_bytes(proxy.pid());
    for attack in load("weir-h2-attacks.jsonl") {
        let attackers: Vec<Wire> = (0..ATTACKERS).map(|_| begin(&attack, &proxy)).collect();
        assert_eq!(client.get("/").text(), "a");
        let growth = observe::resident_bytes(proxy.pid()).saturating_sub(start);
        let id = &attack["id"];
        eprintln!("{id}: {} KiB", growth >> 10);
        assert!(growth < GROWTH_MAX, "{id} takes {growth} bytes");
        drop(attackers);
    }
}
