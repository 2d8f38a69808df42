//! Snippets: pieces of nginx.conf in annotations.
//!
//! weir understands headers, access lists, `return`, `rewrite`, simple cases of `if`, and locations
//! that respond themselves. Any other directive may protect something, so it makes the whole
//! snippet an error; inside a location it closes that location.

use std::collections::BTreeMap;

use weir_document::Section;
use weir_nginx::{NginxLexer, cache_control, condition_words, pcre};

use super::variables::{
    HeaderEdits, NginxRedirect, backend_host, is_url, merge, path_replacement, template,
};
use crate::kinds::ResourceId;
use crate::translate::plan::access::AccessLists;
use crate::translate::plan::patterns::has_known_syntax;

const SNIPPET_BYTES_MAX: usize = 16 * 1024;
const DEPTH_MAX: usize = 4;
const LOCATIONS_MAX: usize = 32;
const REWRITES_MAX: usize = 8;
const BRANCHES_MAX: usize = 4;

/// Directives that only tune nginx, or that ingress-nginx overrides in each location.
const TUNING: &str = "access_log chunked_transfer_encoding client_body_buffer_size \
    client_body_timeout client_header_timeout client_max_body_size \
    error_log grpc_read_timeout grpc_send_timeout grpc_socket_keepalive gzip gzip_comp_level \
    gzip_min_length gzip_proxied gzip_types gzip_vary http2_max_field_size http2_max_header_size \
    ignore_invalid_headers keepalive_requests keepalive_timeout \
    log_not_found proxy_buffer_size proxy_buffering proxy_buffers proxy_busy_buffers_size \
    proxy_cache proxy_cache_bypass proxy_cache_key proxy_cache_lock proxy_cache_min_uses \
    proxy_cache_revalidate proxy_cache_use_stale proxy_cache_valid proxy_no_cache \
    proxy_connect_timeout proxy_http_version proxy_max_temp_file_size \
    proxy_pass_header proxy_read_timeout proxy_request_buffering proxy_send_timeout \
    proxy_socket_keepalive send_timeout server_tokens underscores_in_headers";

const HEAD_SIZES: [&str; 2] = ["client_header_buffer_size", "large_client_header_buffers"];

/// The effects of a snippet.
#[derive(Default)]
pub(crate) struct NginxSnippet {
    pub(crate) request: HeaderEdits,
    /// The `Host` for the backends.
    pub(crate) host: Option<String>,
    pub(crate) response: HeaderEdits,
    pub(crate) access: Option<AccessLists>,
    /// They precede `reply`.
    pub(crate) rewrites: Vec<SnippetRewrite>,
    /// The keys of a route for `return`.
    pub(crate) reply: Option<Section>,
    pub(crate) locations: Vec<SnippetLocation>,
    /// Items of `forward_auth.set_header`.
    pub(crate) copied_headers: Vec<String>,
    /// The conditions and keys of a route for each `if` that redirects. They precede `reply`.
    pub(crate) redirects: Vec<Section>,
    /// The same for each `if` that adds response headers. Of these, the last that matches applies.
    pub(crate) variants: Vec<Section>,
    /// True if it sets the size of request heads, which in weir belongs to the port.
    pub(crate) sizes_heads: bool,
}

pub(crate) struct SnippetRewrite {
    pub(crate) regex: String,
    pub(crate) effect: RewriteEffect,
}

pub(crate) enum RewriteEffect {
    /// The keys of a route.
    Redirect(Section),
    /// The new path. The request stays in its location.
    Break(String),
    /// The new path, for which the location is chosen again.
    Last(String),
    /// The same, after the following rewrites.
    Continue(String),
}

pub(crate) struct SnippetLocation {
    pub(crate) modifier: LocationModifier,
    /// With `(?i)` if it is an expression that ignores case.
    pub(crate) pattern: String,
    /// The keys of its route, or the reason why it is closed.
    pub(crate) keys: Result<Section, String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LocationModifier {
    Exact,
    Prefix,
    PrefixBeforeRegexes,
    Regex,
}

struct SnippetDirective {
    words: Vec<String>,
    block: Option<Vec<SnippetDirective>>,
}

impl NginxSnippet {
    /// Reads a snippet of an Ingress.
    ///
    /// # Errors
    /// The first thing that weir does not understand.
    pub(crate) fn read(text: &str, ingress: &ResourceId) -> Result<NginxSnippet, String> {
        if text.len() > SNIPPET_BYTES_MAX {
            return Err(format!("it is longer than {SNIPPET_BYTES_MAX} bytes"));
        }
        if text.contains("_by_lua") {
            // Lua has other quotes and comments, so the end of its block would be a guess.
            return Err("weir runs no Lua".to_owned());
        }
        let directives = read_block(&mut NginxLexer::new(text), None, 0)?;
        let snippet = NginxSnippet::from_directives(&directives, ingress)?;
        if snippet.locations.len() > LOCATIONS_MAX || snippet.rewrites.len() > REWRITES_MAX {
            return Err(format!(
                "it has more than {LOCATIONS_MAX} locations or {REWRITES_MAX} rewrites"
            ));
        }
        Ok(snippet)
    }

    fn from_directives(
        directives: &[SnippetDirective],
        ingress: &ResourceId,
    ) -> Result<NginxSnippet, String> {
        let mut snippet = NginxSnippet::default();
        let mut access = Vec::new();
        let mut content_type = None;
        // The headers of the authentication's response, by the variables that hold them.
        let mut granted = BTreeMap::new();
        for directive in directives {
            let words: Vec<&str> = directive.words.iter().map(String::as_str).collect();
            match (&words[..], &directive.block) {
                (["location", pattern @ ..], Some(block)) => {
                    let location = SnippetLocation::parse(pattern, block, ingress)?;
                    snippet.locations.push(location);
                }
                (["if", ..], Some(block)) if snippet.reply.is_none() => {
                    snippet.add_branch(&directive.words[1..], block, ingress)?
                }
                ([name, ..], None) if HEAD_SIZES.contains(name) => snippet.sizes_heads = true,
                (_, Some(_)) => return Err(unknown(&words)),
                ([verb @ ("allow" | "deny"), network], None) => access.push((*verb, *network)),
                (["default_type", kind], None) => content_type = Some(*kind),
                (["auth_request_set", variable, source], None) => {
                    let header = source.strip_prefix("$upstream_http_");
                    granted.insert(*variable, header.ok_or_else(|| unknown(&words))?);
                }
                (["proxy_set_header", name, value], None) if granted.contains_key(value) => {
                    let source = granted[value].replace('_', "-");
                    snippet.copied_headers.push(format!("{name}: {source}"));
                }
                (["return" | "rewrite", ..], None) => snippet.add_rewriting(&words, ingress)?,
                (_, None) => snippet.add_headers(&words, ingress)?,
            }
        }
        if let Some(reply) = &mut snippet.reply {
            if let (Some(fixed), Some(kind)) =
                (reply.get_mut(key!("site.route", "return")), content_type)
            {
                fixed[key!("site.return", "content_type")] = kind.into();
            }
            let mut effects = snippet.rewrites.iter().map(|rewrite| &rewrite.effect);
            if effects.any(|effect| matches!(effect, RewriteEffect::Continue(_))) {
                return Err("a return follows a rewrite without a flag".to_owned());
            }
        }
        // A rewrite may come before or after an `if`, whose `add_header` hides those outside.
        if snippet.has_branches() && !snippet.rewrites.is_empty()
            || !snippet.variants.is_empty() && snippet.response.adds_headers()
        {
            return Err("weir lacks this if beside rewrite or add_header".to_owned());
        }
        if !access.is_empty() {
            snippet.access = Some(AccessLists::from_directives(&access)?);
        }
        Ok(snippet)
    }

    pub(crate) fn has_branches(&self) -> bool {
        !self.redirects.is_empty() || !self.variants.is_empty()
    }

    /// Adds an `if` that rejects nobody.
    fn add_branch(
        &mut self,
        condition: &[String],
        block: &[SnippetDirective],
        ingress: &ResourceId,
    ) -> Result<(), String> {
        if self.redirects.len() + self.variants.len() == BRANCHES_MAX {
            return Err(format!("it has more than {BRANCHES_MAX} ifs"));
        }
        let mut keys = match condition_words(condition)[..] {
            ["$host", "=", host] if !host.contains(|c: char| c == '$' || c.is_uppercase()) => {
                let regex = format!(r"(?i)^{}\.?(?::\d*)?$", regex::escape(host));
                draft!("site.route", {"header": [{"name": "host", "regex": regex}]})
            }
            ["$request_uri", operator @ ("~" | "~*"), regex] => {
                let flag = if operator == "~*" { "(?i)" } else { "" };
                let regex = translate_regex(&format!("{flag}{regex}"))?;
                draft!("site.route", {"target": [{"regex": regex}]})
            }
            _ => return Err("weir lacks this condition of if".to_owned()),
        };
        for directive in block {
            match &directive.words[..] {
                [name, status, _] if name == "return" && status.starts_with('3') => {}
                [name, ..] if name == "add_header" || name == "expires" => {}
                words => return Err(format!("weir lacks this {} inside an if", words[0])),
            }
        }
        let inner = NginxSnippet::from_directives(block, ingress)?;
        let response = inner.response.keys();
        merge(&mut keys, draft!("site.route", {"response": response}));
        match inner.reply {
            Some(reply) => {
                merge(&mut keys, reply);
                self.redirects.push(keys);
            }
            None => self.variants.push(keys),
        }
        Ok(())
    }

    fn add_headers(&mut self, words: &[&str], ingress: &ResourceId) -> Result<(), String> {
        match *words {
            ["proxy_set_header" | "grpc_set_header", name, value] => {
                match (&*name.to_ascii_lowercase(), value) {
                    ("host", _) => self.host = backend_host(value, ingress)?,
                    // weir writes these itself.
                    ("connection" | "upgrade", _)
                    | ("x-forwarded-for", "$proxy_add_x_forwarded_for") => {}
                    _ => self.request.set(name, &template(value, ingress)?),
                }
            }
            ["more_set_input_headers", ref lines @ ..] => {
                set_lines(&mut self.request, lines, ingress)?;
            }
            ["more_set_headers", ref lines @ ..] => set_lines(&mut self.response, lines, ingress)?,
            ["more_clear_input_headers", ref names @ ..] => clear(&mut self.request, names)?,
            ["more_clear_headers" | "proxy_hide_header", ref names @ ..] => {
                clear(&mut self.response, names)?;
            }
            ["add_header", name, value] => {
                let value = template(value, ingress)?;
                self.response.add_on_success(name, &value);
            }
            ["add_header", name, value, "always"] => {
                self.response.add(name, &template(value, ingress)?);
            }
            ["expires", time] if let Some(value) = cache_control(time) => {
                self.response.expiry = Some(value)
            }
            // The default, unless the annotation proxy-ssl-verify overrides it.
            ["proxy_ssl_verify", "off"] => {}
            [name, ..] if TUNING.split(' ').any(|known| known == name) => {}
            _ => return Err(unknown(words)),
        }
        Ok(())
    }

    fn add_rewriting(&mut self, words: &[&str], ingress: &ResourceId) -> Result<(), String> {
        if self.reply.is_some() {
            return Ok(());
        }
        match *words {
            ["return", url] if is_url(url) => self.reply = Some(reply("302", url, ingress)?),
            ["return", status] => self.reply = Some(reply(status, "", ingress)?),
            ["return", status, text] => self.reply = Some(reply(status, text, ingress)?),
            ["rewrite", regex, with, ref flag @ ..] => {
                let regex = translate_regex(regex)?;
                let effect = RewriteEffect::parse(&regex, with, flag, ingress)?;
                self.rewrites.push(SnippetRewrite { regex, effect });
            }
            _ => return Err(unknown(words)),
        }
        Ok(())
    }
}

impl RewriteEffect {
    fn parse(
        regex: &str,
        with: &str,
        flag: &[&str],
        ingress: &ResourceId,
    ) -> Result<RewriteEffect, String> {
        if is_url(with) || matches!(flag, ["permanent" | "redirect"]) {
            let redirect = NginxRedirect {
                status: if flag == ["permanent"] { 301 } else { 302 },
                url: with.to_owned(),
                keeps_query: true,
            };
            return redirect.keys(regex, ingress).map(RewriteEffect::Redirect);
        }
        path_replacement(regex, with)?;
        match flag {
            ["break"] => Ok(RewriteEffect::Break(with.to_owned())),
            ["last"] => Ok(RewriteEffect::Last(with.to_owned())),
            [] => Ok(RewriteEffect::Continue(with.to_owned())),
            _ => Err(unknown(flag)),
        }
    }
}

impl SnippetLocation {
    fn parse(
        words: &[&str],
        block: &[SnippetDirective],
        ingress: &ResourceId,
    ) -> Result<SnippetLocation, String> {
        let (modifier, pattern) = match *words {
            ["=", path] => (LocationModifier::Exact, path.to_owned()),
            ["^~", path] => (LocationModifier::PrefixBeforeRegexes, path.to_owned()),
            ["~", regex] => (LocationModifier::Regex, translate_regex(regex)?),
            ["~*", regex] => (
                LocationModifier::Regex,
                translate_regex(&format!("(?i){regex}"))?,
            ),
            [path] if path.starts_with('/') => (LocationModifier::Prefix, path.to_owned()),
            _ => return Err(format!("weir lacks `location {}`", words.join(" "))),
        };
        let keys = NginxSnippet::from_directives(block, ingress).and_then(|inner| {
            if !inner.rewrites.is_empty() || !inner.locations.is_empty() || inner.has_branches() {
                return Err("it has a rewrite, an if or another location".to_owned());
            }
            let mut keys = inner.reply.unwrap_or_else(|| {
                // nginx looks for a file, and has none.
                let mut keys = inner.access.unwrap_or_default().keys();
                keys.extend(draft!("site.route", {"return": {"status": 404}}));
                keys
            });
            let response = inner.response.keys();
            merge(&mut keys, draft!("site.route", {"response": response}));
            Ok(keys)
        });
        Ok(SnippetLocation {
            modifier,
            pattern,
            keys,
        })
    }
}

/// Returns the keys of a route for `return status text`.
fn reply(status: &str, text: &str, ingress: &ResourceId) -> Result<Section, String> {
    match status.parse() {
        Ok(status @ (301..=303 | 307 | 308)) => {
            if text
                .split('$')
                .skip(1)
                .any(|rest| rest.starts_with(char::is_numeric))
            {
                return Err(format!("weir has no groups for {text}"));
            }
            let redirect = NginxRedirect {
                status,
                url: text.to_owned(),
                keeps_query: false,
            };
            redirect.keys("^", ingress)
        }
        Ok(status @ 200..=599) if !text.contains('$') => {
            let body = Some(text).filter(|text| !text.is_empty());
            let fixed = draft!("site.return", {"status": status, "body": body});
            Ok(draft!("site.route", {"return": fixed}))
        }
        _ => Err(unknown(&["return", status, text])),
    }
}

fn set_lines(edits: &mut HeaderEdits, lines: &[&str], ingress: &ResourceId) -> Result<(), String> {
    for line in lines {
        let (name, value) = line.split_once(':').unwrap_or((line, ""));
        check_name(name)?;
        edits.set(name.trim(), &template(value.trim(), ingress)?);
    }
    Ok(())
}

fn clear(edits: &mut HeaderEdits, names: &[&str]) -> Result<(), String> {
    for name in names {
        check_name(name)?;
        edits.set(name.trim_end_matches([':', ' ']), "");
    }
    Ok(())
}

/// Rejects the options and wildcards that may stand in the place of the name of a header.
fn check_name(name: &str) -> Result<(), String> {
    if name.starts_with('-') || name.contains('*') {
        return Err(unknown(&[name]));
    }
    Ok(())
}

fn unknown(words: &[&str]) -> String {
    // Further words may be credentials.
    format!("weir lacks `{}`", words[..words.len().min(2)].join(" "))
}

/// Reads directives up to the end of the text, or of the block that begins in the line `opened`.
fn read_block(
    lexer: &mut NginxLexer<'_>,
    opened: Option<usize>,
    depth: usize,
) -> Result<Vec<SnippetDirective>, String> {
    if depth > DEPTH_MAX {
        return Err("it has too many blocks inside each other".to_owned());
    }
    let mut directives = Vec::new();
    while let Some(statement) = lexer.statement(opened).map_err(|error| error.what)? {
        let block = statement
            .opens_block
            .then(|| read_block(lexer, Some(statement.line), depth + 1));
        directives.push(SnippetDirective {
            block: block.transpose()?,
            words: statement.words,
        });
    }
    Ok(directives)
}

fn translate_regex(written: &str) -> Result<String, String> {
    Some(pcre::translate(written))
        .filter(|regex| has_known_syntax(regex))
        .ok_or_else(|| format!("weir lacks the syntax of {written}"))
}
