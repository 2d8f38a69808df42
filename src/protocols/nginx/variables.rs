//! The variables in a word, and their equivalents in weir.

/// A variable of nginx whose value comes from the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestVariable {
    Scheme,
    /// `$host`: in lower case and without a port.
    Host,
    Port,
    Method,
    /// `$uri` before any rewrite: the decoded path with resolved segments.
    Path,
    /// `$request_uri`: path and query as the client sent them.
    Target,
    /// `$args`: the query without its question mark.
    Args,
    /// `$is_args$args`.
    Query,
    Arg(String),
    Cookie(String),
    /// A request header, by its name in lower case and with hyphens.
    Header(String),
    /// A header in the response to `auth_request`, named like `Header`.
    AuthHeader(String),
    ClientAddress,
    ClientPort,
    ClientSubject,
    /// `$proxy_add_x_forwarded_for`.
    ForwardedFor,
    RemoteUser,
    RequestId,
    Backend,
    Status,
    Unknown,
}

impl RequestVariable {
    /// Returns the built-in variable with a name, which must be in lower case.
    pub fn named(name: &str) -> RequestVariable {
        match (name, name.split_once('_')) {
            ("scheme", _) => Self::Scheme,
            ("host" | "ssl_preread_server_name", _) => Self::Host,
            ("server_port", _) => Self::Port,
            ("request_method", _) => Self::Method,
            ("uri" | "document_uri", _) => Self::Path,
            ("request_uri", _) => Self::Target,
            ("args" | "query_string", _) => Self::Args,
            ("remote_addr" | "binary_remote_addr" | "proxy_protocol_addr", _) => {
                Self::ClientAddress
            }
            ("remote_port", _) => Self::ClientPort,
            ("ssl_client_s_dn", _) => Self::ClientSubject,
            ("proxy_add_x_forwarded_for", _) => Self::ForwardedFor,
            ("remote_user", _) => Self::RemoteUser,
            ("request_id", _) => Self::RequestId,
            ("upstream_addr", _) => Self::Backend,
            ("status", _) => Self::Status,
            ("content_type" | "content_length", _) => Self::Header(name.replace('_', "-")),
            (_, Some(("http", header))) => Self::Header(header.replace('_', "-")),
            (_, Some(("arg", parameter))) => Self::Arg(parameter.to_owned()),
            (_, Some(("cookie", cookie))) => Self::Cookie(cookie.to_owned()),
            _ => Self::Unknown,
        }
    }

    /// Returns the variable as the key of a hash or a rate limit: its source, and the name there.
    pub fn request_key(&self) -> Option<(&'static str, Option<&str>)> {
        Some(match self {
            Self::ClientAddress => ("client_address", None),
            Self::Path => ("path", None),
            Self::Host => ("host", None),
            Self::Target => ("url", None),
            Self::Header(name) => ("header", Some(name.as_str())),
            Self::Arg(name) => ("query", Some(name.as_str())),
            Self::Cookie(name) => ("cookie", Some(name.as_str())),
            _ => return None,
        })
    }

    /// Returns the variable as weir's headers and pages write it.
    pub fn template(&self) -> Option<String> {
        let name = match self {
            Self::Header(name) => return Some(format!("{{http_{}}}", name.replace('-', "_"))),
            Self::Scheme => "scheme",
            Self::Host => "host",
            Self::Port => "server_port",
            Self::Method => "method",
            Self::Target => "target",
            Self::ClientAddress | Self::ForwardedFor => "client_address",
            Self::ClientPort => "client_port",
            Self::ClientSubject => "client_subject",
            Self::RequestId => "request_id",
            Self::Backend => "backend",
            Self::Status => "status",
            _ => return None,
        };
        Some(format!("{{{name}}}"))
    }
}

/// A part of a word with variables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WordPiece<'w> {
    Text(&'w str),
    /// The name, and the variable as it is written.
    Variable(&'w str, &'w str),
}

/// Splits a word at `$name`, `${name}` and `$1`.
pub fn pieces(word: &str) -> Vec<WordPiece<'_>> {
    let mut pieces = Vec::new();
    let mut rest = word;
    while let Some(at) = rest.find('$') {
        let after = &rest[at + 1..];
        let (name, length) = match after.strip_prefix('{') {
            Some(inner) => match inner.split_once('}') {
                Some((name, _)) => (name, name.len() + 3),
                None => break,
            },
            None if after.starts_with(|c: char| c.is_ascii_digit()) => (&after[..1], 2),
            None => {
                let end = after.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
                let name = &after[..end.unwrap_or(after.len())];
                (name, name.len() + 1)
            }
        };
        if name.is_empty() {
            pieces.push(WordPiece::Text(&rest[..at + length]));
        } else {
            pieces.push(WordPiece::Text(&rest[..at]));
            pieces.push(WordPiece::Variable(name, &rest[at..at + length]));
        }
        rest = &rest[at + length..];
    }
    pieces.push(WordPiece::Text(rest));
    pieces.retain(|piece| *piece != WordPiece::Text(""));
    pieces
}
