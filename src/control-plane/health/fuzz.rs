//! Fuzz entry points: they accept any bytes, and panic if an invariant is violated.
//!
//! Only the first line of an agent's reply counts, whatever follows it, and letter case does not
//! matter. A reason is bounded and printable.

use weir_fixtures::fuzz::fuzz;

use super::agent::{AgentLine, LINE_BYTES_MAX, parse};
use super::metrics::MetricNames;
use super::status::Opinion;

/// Parses the bytes as a reply of an agent.
pub(crate) fn fuzz_agent(bytes: &[u8]) {
    let line = parse(bytes);
    if let Ok(AgentLine {
        opinion: Opinion::Down(reason),
        ..
    }) = &line
    {
        let reason = &reason.text;
        assert!(!reason.is_empty() && reason.len() <= 100, "{reason:?}");
        assert!(
            reason
                .bytes()
                .all(|byte| matches!(byte, b'\t' | b' '..=b'~'))
        );
    }
    if line == Ok(AgentLine::default()) {
        panic!("accepted without any setting: {bytes:?}");
    }
    let ends = |byte: &u8| matches!(byte, b'\r' | b'\n');
    let first = bytes.split(ends).next().unwrap_or_default();
    assert_eq!(line, parse(first), "{bytes:?}");
    if first.len() < LINE_BYTES_MAX {
        let longer = [first, b"\nup drain 5% maxconn:3"].concat();
        assert_eq!(line, parse(&longer), "{bytes:?}");
    }
    // The reason keeps its letter case.
    let mut lines = [line, parse(&bytes.to_ascii_uppercase())];
    for line in lines.iter_mut().flatten() {
        if let Opinion::Down(reason) = &mut line.opinion {
            *reason = "".into();
        }
    }
    assert_eq!(lines[0], lines[1], "{bytes:?}");
}

#[test]
fn fuzz_target_agent() {
    fuzz("agent", fuzz_agent);
}

#[test]
fn fuzz_target_load_report() {
    fuzz("load_report", |bytes| {
        let text = String::from_utf8_lossy(bytes);
        let _ = crate::orca::parse(&text);
        let names = MetricNames {
            active: Some("a"),
            capacity: Some("c"),
            cpu: Some("b_total"),
            memory: Some("m"),
            latency: Some("l"),
        };
        let _ = crate::metrics::read(&text, &names);
    });
}
