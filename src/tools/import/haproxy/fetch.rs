//! Sample expressions such as `req.hdr(host),lower`: a fetch followed by converters.

use crate::report::matches_wildcard;

/// The part of a request or connection that an expression reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fetch {
    /// A string, a number or a boolean that is written in the configuration.
    Constant,
    /// The host followed by the path.
    Base,
    Path,
    Query,
    /// The path and the query.
    Url,
    Parameter,
    Method,
    /// Each comma-separated value of a header.
    HeaderValue,
    /// Each line of a header.
    HeaderLine,
    CapturedHeader,
    Cookie,
    ClientAddress,
    ClientPort,
    ClientSubject,
    ListenerPort,
    IsHttp,
    IsTls,
    /// The server name of a TLS connection that HAProxy terminates.
    Sni,
    /// The server name in a TLS handshake that HAProxy relays.
    RelayedSni,
    HelloType,
    HelloVersion,
    RequestId,
    ServerName,
    BackendName,
    /// The number or state of a backend's servers.
    Health,
    Authenticated,
    /// A counter of a stick table, or a rate or count of a whole proxy.
    Counter,
    Variable,
    Other,
}

/// A name with its argument, as in `field(1,:)`.
#[derive(Clone, Default)]
pub(super) struct SampleCall {
    pub(super) name: String,
    pub(super) argument: String,
}

#[derive(Clone)]
pub(super) struct Sample {
    pub(super) fetch: Fetch,
    pub(super) call: SampleCall,
    pub(super) converters: Vec<SampleCall>,
    /// True if the value was stored while the request was processed, in a variable or a capture.
    pub(super) is_stored: bool,
}

/// The effect of the converters of an expression.
#[derive(Default)]
pub(super) struct Conversion {
    pub(super) case: Option<LetterCase>,
    pub(super) decodes: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LetterCase {
    Lower,
    Upper,
}

const COUNTERS: &[&str] = &[
    "sc_*",
    "sc0_*",
    "sc1_*",
    "sc2_*",
    "src_http_*",
    "src_conn_*",
    "src_sess_*",
    "src_bytes_*",
    "src_kbytes_*",
    "src_get_*",
    "src_inc_*",
    "src_clr_*",
    "table_*",
    "fe_sess_rate",
    "fe_req_rate",
    "be_sess_rate",
    "fe_conn",
    "be_conn",
];

impl Fetch {
    fn named(name: &str) -> Fetch {
        let bare = name.strip_prefix("req.").or(name.strip_prefix("req_"));
        match bare.unwrap_or(name) {
            "always_true" | "always_false" | "wait_end" | "bool" | "int" | "str" => Fetch::Constant,
            "proto_http" => Fetch::IsHttp,
            "base" => Fetch::Base,
            "path" => Fetch::Path,
            "query" => Fetch::Query,
            "url" | "pathq" | "capture.req.uri" => Fetch::Url,
            "urlp" | "url_param" => Fetch::Parameter,
            "method" | "capture.req.method" => Fetch::Method,
            "hdr" | "hdr_ip" => Fetch::HeaderValue,
            "fhdr" => Fetch::HeaderLine,
            "capture.req.hdr" => Fetch::CapturedHeader,
            "cook" | "cookie" => Fetch::Cookie,
            "src" => Fetch::ClientAddress,
            "src_port" => Fetch::ClientPort,
            "ssl_c_s_dn" => Fetch::ClientSubject,
            "dst_port" => Fetch::ListenerPort,
            "ssl_fc" => Fetch::IsTls,
            "ssl_fc_sni" => Fetch::Sni,
            "ssl_sni" => Fetch::RelayedSni,
            "ssl_hello_type" => Fetch::HelloType,
            "ssl_ver" => Fetch::HelloVersion,
            "unique-id" | "uuid" => Fetch::RequestId,
            "srv_name" => Fetch::ServerName,
            "be_name" => Fetch::BackendName,
            "nbsrv" | "srv_is_up" | "connslots" => Fetch::Health,
            "http_auth" | "http_auth_group" => Fetch::Authenticated,
            "var" => Fetch::Variable,
            other if is_counter(other) => Fetch::Counter,
            _ => Fetch::Other,
        }
    }
}

impl Sample {
    pub(super) fn parse(text: &str) -> Sample {
        let mut calls = SampleCall::parse_list(text).into_iter();
        let call = calls.next().unwrap_or_default();
        Sample::new(call, calls.collect())
    }

    pub(super) fn new(call: SampleCall, converters: Vec<SampleCall>) -> Sample {
        let counts = converters
            .iter()
            .any(|converter| is_counter(&converter.name));
        Sample {
            fetch: if counts {
                Fetch::Counter
            } else {
                Fetch::named(&call.name)
            },
            is_stored: call.name.starts_with("capture."),
            call,
            converters,
        }
    }

    pub(super) fn text(text: &str) -> Sample {
        let call = SampleCall {
            name: "str".to_owned(),
            argument: text.to_owned(),
        };
        Sample::new(call, Vec::new())
    }

    /// For an expression that reads a variable, returns what it yields if that holds `value`.
    pub(super) fn reading(&self, value: &Sample) -> Sample {
        let converters = [&value.converters[..], &self.converters].concat();
        Sample {
            is_stored: true,
            ..Sample::new(value.call.clone(), converters)
        }
    }

    /// Returns the value of a constant as HAProxy converts it to text.
    pub(super) fn constant(&self) -> Option<String> {
        let argument = &*self.call.argument;
        let text = match (&*self.call.name, argument) {
            ("always_true" | "wait_end", _) | ("bool", "true" | "1") => "1".to_owned(),
            ("always_false", _) | ("bool", "false" | "0") => "0".to_owned(),
            ("int", _) => argument.parse::<i64>().ok()?.to_string(),
            ("str", _) if !argument.contains(['"', '\'', '\\', '$']) => argument.to_owned(),
            _ => return None,
        };
        Some(match self.conversion()?.case {
            Some(LetterCase::Lower) => text.to_ascii_lowercase(),
            Some(LetterCase::Upper) => text.to_ascii_uppercase(),
            None => text,
        })
    }

    pub(super) fn is_header(&self) -> bool {
        matches!(self.fetch, Fetch::HeaderValue | Fetch::HeaderLine)
    }

    /// Returns the name of the request header that the value comes from.
    pub(super) fn header_name(&self) -> Option<&str> {
        match self.fetch {
            Fetch::HeaderValue | Fetch::HeaderLine => self.call.argument.split(',').next(),
            Fetch::Cookie => Some("cookie"),
            _ => None,
        }
    }

    pub(super) fn is_host(&self) -> bool {
        self.is_header() && self.call.argument.eq_ignore_ascii_case("host")
    }

    /// Returns the effect of the converters, or `None` if weir has nothing like one of them.
    pub(super) fn conversion(&self) -> Option<Conversion> {
        let mut conversion = Conversion::default();
        for converter in &self.converters {
            match &*converter.name {
                "lower" => conversion.case = Some(LetterCase::Lower),
                "upper" => conversion.case = Some(LetterCase::Upper),
                "url_dec" if matches!(self.fetch, Fetch::Path | Fetch::Parameter) => {
                    conversion.decodes = true;
                }
                _ => {
                    if !self.is_host() || !converter.drops_port() {
                        return None;
                    }
                }
            }
        }
        Some(conversion)
    }
}

impl SampleCall {
    /// Splits `name(argument),name` at the commas outside of parentheses.
    pub(super) fn parse_list(text: &str) -> Vec<SampleCall> {
        let mut calls = Vec::new();
        let mut call = SampleCall::default();
        let mut depth = 0_usize;
        for c in text.chars() {
            match (c, depth) {
                (',', 0) => calls.push(std::mem::take(&mut call)),
                ('(', 0) | (')', 1) => {}
                (_, 0) => call.name.push(c),
                _ => call.argument.push(c),
            }
            depth = (depth + usize::from(c == '(')).saturating_sub(usize::from(c == ')'));
        }
        calls.push(call);
        calls
    }

    /// Returns true for the usual ways to remove the port from a host.
    pub(super) fn drops_port(&self) -> bool {
        match &*self.name {
            "host_only" => true,
            "field" | "word" => self.argument == "1,:",
            "regsub" => self.argument.starts_with(':'),
            _ => false,
        }
    }
}

fn is_counter(name: &str) -> bool {
    COUNTERS
        .iter()
        .any(|pattern| matches_wildcard(name, pattern))
}
