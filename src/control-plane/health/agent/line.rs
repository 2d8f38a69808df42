//! Parser for a line of an agent. The words are HAProxy's: in any order, separated by blanks, tabs
//! or commas, in any letter case; if two contradict each other, the last counts. The text after `#`
//! is the reason. Unknown words are skipped, so that a line for a later version still works as far
//! as possible; a line without any known word is invalid.

use super::super::status::{OperatorState, Opinion};

/// Maximum length of a line in bytes; the rest is ignored.
pub const LINE_BYTES_MAX: usize = 1024;

/// Maximum length of a reason in bytes; the rest is cut.
const REASON_BYTES_MAX: usize = 100;

/// The content of one line; `None` or [`Opinion::Unknown`] for what it does not mention.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentLine {
    /// `ready`, `drain` or `maint`.
    pub requested: Option<OperatorState>,
    /// `up`; or `down`, `fail`, `failed` or `stopped`, and why.
    pub opinion: Opinion,
    /// `75%` or `weight:30`.
    pub share: Option<AgentWeight>,
    /// `maxconn:100`; 0 for no limit.
    pub capacity: Option<u32>,
}

/// The share of its weight that a backend should get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentWeight {
    /// In percent, at most 100.
    Percent(u8),
    /// As a weight, relative to the configured one.
    Weight(u16),
}

/// The error for a line without any known word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnknownAgentLine;

/// Parses an agent's reply, up to the end of its first line.
///
/// # Errors
/// Returns an error if the line is not text or has no known word.
pub fn parse(bytes: &[u8]) -> Result<AgentLine, UnknownAgentLine> {
    let bytes = &bytes[..bytes.len().min(LINE_BYTES_MAX)];
    let end = bytes.iter().position(|byte| matches!(byte, b'\r' | b'\n'));
    let text = &bytes[..end.unwrap_or(bytes.len())];
    if !text.iter().all(|byte| matches!(byte, b'\t' | b' '..=b'~')) {
        return Err(UnknownAgentLine);
    }
    let text = std::str::from_utf8(text).map_err(|_| UnknownAgentLine)?;
    let (words, why) = text.split_once('#').unwrap_or((text, ""));
    let mut line = AgentLine::default();
    let known = words
        .split([' ', '\t', ','])
        .filter(|word| !word.is_empty() && line.take(&word.to_ascii_lowercase(), why.trim()));
    match known.count() {
        0 => Err(UnknownAgentLine),
        _ => Ok(line),
    }
}

impl AgentLine {
    /// Returns one word for each setting of the line; [`parse`] accepts each of them.
    #[must_use]
    pub fn words(&self) -> [Option<String>; 4] {
        let requested = self.requested.map(|requested| match requested {
            OperatorState::Drain => "drain".to_owned(),
            OperatorState::Maint => "maint".to_owned(),
            OperatorState::Ready => "ready".to_owned(),
        });
        let opinion = match &self.opinion {
            Opinion::Down(why) => Some(format!("down#{why}")),
            Opinion::Unknown => None,
            Opinion::Up => Some("up".to_owned()),
        };
        let share = self.share.map(|share| match share {
            AgentWeight::Percent(percent) => format!("{percent}%"),
            AgentWeight::Weight(weight) => format!("weight:{weight}"),
        });
        let capacity = self.capacity.map(|most| format!("maxconn:{most}"));
        [requested, opinion, share, capacity]
    }

    /// Applies a word; returns whether it is known.
    fn take(&mut self, word: &str, why: &str) -> bool {
        match word {
            "ready" => self.requested = Some(OperatorState::Ready),
            "drain" => self.requested = Some(OperatorState::Drain),
            "maint" => self.requested = Some(OperatorState::Maint),
            "up" => self.opinion = Opinion::Up,
            "down" | "fail" | "failed" | "stopped" => {
                self.opinion = Opinion::Down(match why {
                    "" => format!("its agent reports {word}").into(),
                    why => why[..why.len().min(REASON_BYTES_MAX)]
                        .trim_end()
                        .to_owned()
                        .into(),
                });
            }
            _ => return self.take_figure(word).is_some(),
        }
        true
    }

    fn take_figure(&mut self, word: &str) -> Option<()> {
        if let Some(percent) = word.strip_suffix('%') {
            let percent = u8::try_from(number(percent)?.min(100)).ok()?;
            self.share = Some(AgentWeight::Percent(percent));
        } else if let Some(weight) = word.strip_prefix("weight:") {
            self.share = Some(AgentWeight::Weight(u16::try_from(number(weight)?).ok()?));
        } else {
            self.capacity = Some(number(word.strip_prefix("maxconn:")?)?);
        }
        Some(())
    }
}

/// Parses digits, without a sign.
fn number(text: &str) -> Option<u32> {
    let digits = text.bytes().all(|byte| byte.is_ascii_digit());
    if digits { text.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(text: &str) -> AgentLine {
        parse(text.as_bytes()).unwrap_or_else(|_| panic!("{text:?}"))
    }

    #[test]
    fn every_word_of_haproxy_is_known() {
        let states = ["ready", "DRAIN", "maint"].map(|word| read(word).requested);
        assert_eq!(
            states,
            [
                OperatorState::Ready,
                OperatorState::Drain,
                OperatorState::Maint
            ]
            .map(Some),
            "letter case does not matter"
        );
        assert_eq!(read("up").opinion, Opinion::Up);
        for word in ["down", "fail", "failed", "stopped"] {
            let expected = format!("its agent reports {word}");
            assert_eq!(read(word).opinion, Opinion::Down(expected.into()));
        }
        assert_eq!(read("75%").share, Some(AgentWeight::Percent(75)));
        assert_eq!(read("300%").share, Some(AgentWeight::Percent(100)));
        assert_eq!(read("weight:30").share, Some(AgentWeight::Weight(30)));
        assert_eq!(read("maxconn:250").capacity, Some(250));
    }

    #[test]
    fn line_may_have_several_words_and_a_reason_after_a_hash() {
        let line = read("ready, 50%\tdown later-word # out of, disk\r\nup\n");
        let expected = AgentLine {
            requested: Some(OperatorState::Ready),
            opinion: Opinion::Down("out of, disk".into()),
            share: Some(AgentWeight::Percent(50)),
            capacity: None,
        };
        assert_eq!(line, expected);
        assert_eq!(
            read("up down").opinion,
            read("down").opinion,
            "the last one counts"
        );
        let long = format!("down#{}", "x".repeat(500));
        let Opinion::Down(reason) = read(&long).opinion else {
            panic!("no reason for down");
        };
        assert_eq!(reason.text.len(), REASON_BYTES_MAX);
    }

    #[test]
    fn line_without_a_known_word_is_rejected() {
        for text in [
            "",
            "\n",
            "#up",
            "maxconn:",
            "maxconn:-1",
            "%",
            "+5%",
            "-5%",
            "1e3%",
            "7.5%",
            "weight:70000",
            "maxconn:99999999999",
            "HTTP/1.1 200 OK",
            "upp",
            "\nup",
            "u\u{e4}",
            "up\0",
        ] {
            assert_eq!(parse(text.as_bytes()), Err(UnknownAgentLine), "{text:?}");
        }
        let late = format!("{}up", " ".repeat(LINE_BYTES_MAX));
        assert_eq!(parse(late.as_bytes()), Err(UnknownAgentLine));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_uphold_the_invariants(bytes: Vec<u8>) {
            super::super::super::fuzz::fuzz_agent(&bytes);
        }

        #[test]
        fn words_of_a_line_parse_back_to_it(
            line in "(ready|maint|up|down|failed|7%|250%|weight:8|maxconn:0|maxconn:9|x| ){1,8}\\
                     (#[ -~]{0,130})?",
        ) {
            if let Ok(line) = parse(line.as_bytes()) {
                let words: Vec<String> = line.words().into_iter().flatten().collect();
                let mut repeated = AgentLine::default();
                for word in &words {
                    let (word, why) = word.split_once('#').unwrap_or((word, ""));
                    prop_assert!(repeated.take(word, why), "{word}");
                }
                prop_assert_eq!(&repeated, &line);
                let fits = |word: &String| word.len() <= 128 && parse(word.as_bytes()).is_ok();
                prop_assert!(words.iter().all(fits));
            }
        }

        #[test]
        fn order_and_separators_of_words_do_not_matter(
            words in Just(vec!["drain", "down", "40%", "maxconn:9", "nonsense"]).prop_shuffle(),
            between in prop::sample::select(vec![" ", ",", "\t", ", "]),
        ) {
            let line = read(&words.join(between));
            prop_assert_eq!(line.requested, Some(OperatorState::Drain));
            prop_assert_eq!(line.opinion, Opinion::Down("its agent reports down".into()));
            prop_assert_eq!((line.share, line.capacity), (Some(AgentWeight::Percent(40)), Some(9)));
        }
    }
}
