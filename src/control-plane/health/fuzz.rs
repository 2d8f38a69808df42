//! Fuzz entry points: they accept any bytes, and panic if an invariant is violated.
//!
//! Only the first line of an agent's reply counts, whatever follows it, and letter case does not
//! matter. A reason is bounded and printable.

use super::agent::{AgentLine, LINE_BYTES_MAX, parse};
use super::status::Opinion;

/// Parses the bytes as a reply of an agent.
pub fn fuzz_agent(bytes: &[u8]) {
    let line = parse(bytes);
    if let Ok(AgentLine {
        opinion: Opinion::Down(reason),
        ..
    }) = &line
    {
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The fuzz target's initial corpus.
    #[test]
    fn initial_corpus_upholds_the_invariants() {
        for line in [
            &b"up 75% maxconn:100\n"[..],
            b"drain,weight:3\r\nup",
            b"down#\t",
            b"stopped # \x7f",
            b"\xff\xfe%",
        ] {
            fuzz_agent(line);
        }
    }
}
