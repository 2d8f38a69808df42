//! Patterns for one value of a request, and what can be known about two of them.

use std::net::IpAddr;
use std::rc::Rc;

use ipnet::IpNet;
use regex::bytes::Regex;
use weir_config::literal_beginning;

/// Matches the paths for which a regex of nginx has no exact equivalent.
pub(crate) const CONTROL_CHARACTERS: &str = r"[\x00\n]";

#[derive(Clone, Debug)]
pub(crate) enum Pattern {
    Exact(String),
    /// An empty prefix matches whatever is present.
    Prefix(String),
    Suffix(String),
    Regex(Rc<Regex>),
    /// A network, without host bits.
    Network(IpNet),
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Pattern) -> bool {
        match (self, other) {
            (Pattern::Exact(one), Pattern::Exact(other))
            | (Pattern::Prefix(one), Pattern::Prefix(other))
            | (Pattern::Suffix(one), Pattern::Suffix(other)) => one == other,
            (Pattern::Regex(one), Pattern::Regex(other)) => one.as_str() == other.as_str(),
            (Pattern::Network(..), Pattern::Network(..)) => self.text() == other.text(),
            _ => false,
        }
    }
}

impl Pattern {
    /// Compiles an expression; `None` if weir cannot. A literal becomes a simpler pattern.
    pub(crate) fn regex(text: &str, ignores_case: bool) -> Option<Pattern> {
        let (literal, rest) = literal_beginning(text);
        if text.starts_with('^') && !(ignores_case && literal.contains(char::is_alphabetic)) {
            match rest {
                "$" => return Some(Pattern::Exact(literal)),
                "" | ".*" | ".*$" | "(.*)" | "(.*)$" => return Some(Pattern::Prefix(literal)),
                _ => {}
            }
        }
        let flag = if ignores_case { "(?i)" } else { "" };
        let compiled = weir_config::compile_regex(&format!("{flag}{text}"));
        compiled.ok().map(|regex| Pattern::Regex(Rc::new(regex)))
    }

    pub(crate) fn network(text: &str) -> Option<Pattern> {
        let (address, bits) = text.split_once('/').unwrap_or((text, ""));
        let address: IpAddr = match address {
            "localhost" => [127, 0, 0, 1].into(),
            address => address.parse().ok()?,
        };
        let all = if address.is_ipv4() { 32 } else { 128 };
        let bits = match bits.parse::<std::net::Ipv4Addr>() {
            Ok(mask) => mask.to_bits().leading_ones(),
            Err(_) if bits.is_empty() => all,
            Err(_) => bits.parse().ok().filter(|bits| *bits <= all)?,
        };
        Some(Pattern::Network(
            IpNet::new(address, bits as u8).ok()?.trunc(),
        ))
    }

    /// Returns the pattern for a host name, which may begin with `*.`; `None` if it is no name.
    pub(crate) fn host(name: &str) -> Option<Pattern> {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let bare = name.strip_prefix("*.").unwrap_or(&name);
        if !bare.split('.').all(is_label) {
            None
        } else if bare == name {
            Some(Pattern::Exact(name))
        } else {
            Some(Pattern::Suffix(format!(".{bare}")))
        }
    }

    /// Returns the pattern as weir writes hosts, networks and plain values.
    pub(crate) fn text(&self) -> String {
        match self {
            Pattern::Exact(text) | Pattern::Prefix(text) => text.clone(),
            Pattern::Suffix(text) => format!("*{text}"),
            Pattern::Regex(regex) => regex.as_str().to_owned(),
            Pattern::Network(network) if network.prefix_len() == network.max_prefix_len() => {
                network.addr().to_string()
            }
            Pattern::Network(network) => network.to_string(),
        }
    }

    pub(crate) fn expression(&self) -> String {
        match self {
            Pattern::Exact(text) => format!("^{}$", escape(text)),
            Pattern::Prefix(text) => format!("^{}", escape(text)),
            Pattern::Suffix(text) => format!("{}$", escape(text)),
            Pattern::Regex(_) | Pattern::Network(..) => self.text(),
        }
    }

    pub(crate) fn matches(&self, value: &str) -> bool {
        match self {
            Pattern::Exact(text) => value == text,
            Pattern::Prefix(text) => value.starts_with(text),
            Pattern::Suffix(text) => value.ends_with(text),
            Pattern::Regex(regex) => regex.is_match(value.as_bytes()),
            Pattern::Network(..) => false,
        }
    }

    /// Returns true if this certainly matches all that `other` matches.
    pub(crate) fn covers(&self, other: &Pattern) -> bool {
        match (self, other) {
            (_, Pattern::Exact(value)) => self.matches(value),
            (Pattern::Prefix(prefix), _) if prefix.is_empty() => true,
            (Pattern::Prefix(prefix), _) => {
                let (beginning, ignores_case) = other.beginning();
                beginning.starts_with(prefix) && (!ignores_case || prefix == "/")
            }
            (Pattern::Suffix(end), Pattern::Suffix(other)) => other.ends_with(end),
            (Pattern::Network(network), Pattern::Network(other)) => network.contains(other),
            _ => self == other,
        }
    }

    /// Returns true if certainly no value matches both.
    pub(crate) fn excludes(&self, other: &Pattern) -> bool {
        match (self, other) {
            (Pattern::Exact(value), other) | (other, Pattern::Exact(value)) => {
                !other.matches(value)
            }
            (Pattern::Suffix(_), Pattern::Suffix(_)) | (Pattern::Network(..), _) => {
                !self.covers(other) && !other.covers(self)
            }
            _ => {
                let (own, _) = self.beginning();
                let (theirs, _) = other.beginning();
                let mut pairs = own.bytes().zip(theirs.bytes());
                pairs.any(|(one, other)| !one.eq_ignore_ascii_case(&other))
            }
        }
    }

    /// Returns the text with which all matches begin, and whether its case is ignored.
    pub(crate) fn beginning(&self) -> (String, bool) {
        match self {
            Pattern::Exact(text) | Pattern::Prefix(text) => (text.clone(), false),
            Pattern::Regex(regex) => {
                let text = regex.as_str();
                let plain = text.strip_prefix("(?i)").unwrap_or(text);
                (literal_beginning(plain).0, plain != text)
            }
            Pattern::Suffix(_) | Pattern::Network(..) => (String::new(), false),
        }
    }
}

/// Escapes a string for use in an expression, outside of a character class.
pub(crate) fn escape(text: &str) -> String {
    regex::escape(text).replace(r"\-", "-")
}

fn is_label(label: &str) -> bool {
    !label.is_empty()
        && label
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
}
