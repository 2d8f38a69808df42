//! A `server` line: its address and options.

use weir_nginx::milliseconds;

use super::bind::without_family;
use super::fetch::{Fetch, Sample};
use super::{HaproxyFile, table};
use crate::directive::OldDirective;
use crate::document::TomlKeys;
use crate::key::Key;
use crate::keys;
use crate::report::{DirectiveId, ImportReport, is_among};

pub(super) struct ServerKeys {
    /// The keys of the backend.
    pub(super) own: TomlKeys,
    /// The keys that belong to the group in weir.
    pub(super) shared: TomlKeys,
}

/// Reads the options of a `bind` or `server` line. Each word comes with its line, which may be one
/// with defaults.
pub(super) struct OptionWords<'w> {
    all: &'w [(&'w str, DirectiveId)],
    next: usize,
}

impl<'w> OptionWords<'w> {
    pub(super) fn new(all: &'w [(&'w str, DirectiveId)]) -> Self {
        OptionWords { all, next: 0 }
    }

    pub(super) fn next_option(&mut self) -> Option<(&'w str, DirectiveId)> {
        self.next += 1;
        self.all.get(self.next - 1).copied()
    }

    pub(super) fn value(&mut self) -> &'w str {
        self.next_option().map_or("", |(word, _)| word)
    }

    /// Returns the value as a number, or else one that weir rejects for every key.
    pub(super) fn number(&mut self) -> i64 {
        self.value().parse().unwrap_or(-1)
    }

    pub(super) fn skip_value(&mut self) {
        self.next += 1;
    }

    /// Skips an option that has no key, and reports it if it matters.
    pub(super) fn skip_option(&mut self, option: &str, from: DirectiveId, report: &ImportReport) {
        if is_among(option, table::TUNING_OPTIONS) || is_among(option, table::IGNORED_OPTIONS) {
            self.skip_value();
        }
        if is_among(option, table::IGNORED_FLAGS) || is_among(option, table::IGNORED_OPTIONS) {
            report.different(
                from,
                format!("weir ignores {option} and uses its own defaults"),
            );
        } else if !is_among(option, table::TUNING_FLAGS) && !is_among(option, table::TUNING_OPTIONS)
        {
            report.missing(from, format!("{option} is not carried over"));
        }
    }

    /// Returns the value of the last occurrence of an option.
    pub(super) fn last_value(&self, option: &str) -> Option<&'w str> {
        let position = self.all.iter().rposition(|(word, _)| *word == option)?;
        self.all.get(position + 1).map(|(word, _)| *word)
    }

    /// Returns true if a flag is present and no later `no-` form turns it off.
    fn is_on(&self, flag: &str) -> bool {
        let mut words = self.all.iter().map(|(word, _)| *word);
        words.rfind(|word| word.trim_start_matches("no-") == flag) == Some(flag)
    }
}

impl ServerKeys {
    /// Reads a server with its `default-server` lines. `port` is used if the address has none.
    /// Returns `None` if weir cannot connect to the address.
    pub(super) fn read(
        file: &HaproxyFile<'_>,
        line: &OldDirective,
        defaults: &[&OldDirective],
        port: Option<u16>,
    ) -> Option<ServerKeys> {
        let from = line.id;
        let position = if line.name() == "server" { 2 } else { 3 };
        let mut keys = ServerKeys {
            own: TomlKeys::default(),
            shared: TomlKeys::default(),
        };
        keys.own.set_text(Key::Id, line.word(1), from);
        let written = without_family(line.word(position));
        if written.starts_with('_') {
            keys.own
                .set_text(Key::Srv, written.split(':').next()?, from);
        } else {
            keys.own
                .set_text(Key::Address, &address(written, port)?, from);
        }
        file.report.carried(from);

        let mut all = Vec::new();
        for default in defaults {
            all.extend(default.rest(1).iter().map(|word| (&**word, default.id)));
        }
        all.extend(line.rest(position + 1).iter().map(|word| (&**word, from)));
        let mut words = OptionWords::new(&all);
        while let Some((option, origin)) = words.next_option() {
            file.report.carried(origin);
            keys.add_option(option, &mut words, origin, file.report);
        }
        let shared = &mut keys.shared;
        if !words.is_on("agent-check") {
            shared.0.retain(|key| !key.name.is_agent_option());
        }
        if !words.is_on("check") {
            shared.0.retain(|key| !key.name.is_check_option());
            shared.set(Key::Check, false, from);
        }
        if words.is_on("ssl") {
            add_tls(file, &words, from, shared);
        }
        Some(keys)
    }

    fn add_option(
        &mut self,
        option: &str,
        words: &mut OptionWords<'_>,
        from: DirectiveId,
        report: &ImportReport,
    ) {
        let ServerKeys { own, shared } = self;
        match option {
            "inter" | "fastinter" | "slowstart" | "agent-inter" => {
                let key = match option {
                    "inter" => Key::CheckInterval,
                    "fastinter" => Key::CheckIntervalFast,
                    "slowstart" => Key::CheckSlowStart,
                    _ => Key::AgentInterval,
                };
                keys::timeout(shared, key, milliseconds(words.value(), 1), from, report);
            }
            "rise" => shared.set(Key::CheckRise, words.number(), from),
            "fall" => shared.set(Key::CheckFall, words.number(), from),
            "port" => shared.set(Key::CheckPort, words.number(), from),
            "agent-port" => shared.set(Key::AgentPort, words.number(), from),
            "agent-send" => shared.set_text(Key::AgentSend, words.value(), from),
            "weight" => own.set(Key::Weight, words.number(), from),
            "maxconn" => match words.number() {
                0 => own.remove(Key::RequestsMax),
                limit => own.set(Key::RequestsMax, limit, from),
            },
            "backup" => own.set(Key::Backup, true, from),
            "disabled" => own.set_text(Key::State, "maint", from),
            "send-proxy" => shared.set_text(Key::ProxyProtocol, "v1", from),
            "send-proxy-v2" => shared.set_text(Key::ProxyProtocol, "v2", from),
            "send-proxy-v2-ssl" | "send-proxy-v2-ssl-cn" => {
                report.different(
                    from,
                    "weir's PROXY header also has the server name, and no cipher",
                );
                shared.set_text(Key::ProxyProtocol, "v2-tls", from);
            }
            "proto" | "alpn" => match words.value() {
                "h2" => shared.set_text(Key::Protocol, "h2", from),
                "fcgi" => report.missing(from, "weir speaks only HTTP to backends"),
                _ => {}
            },
            "on-marked-down" => {
                words.skip_value();
                shared.set_text(Key::OnDown, "close", from);
            }
            "source" => shared.push_text(Key::Source, words.value(), from),
            "downinter" => {
                words.skip_value();
                let text = "a backend that is down is checked less and less often; see \
                            check.interval_down_max";
                report.different(from, text);
            }
            "check-ssl" | "no-check-ssl" => shared.set(Key::CheckTls, option == "check-ssl", from),
            "check-send-proxy" => shared.set(Key::CheckProxyProtocol, true, from),
            "no-backup" => own.remove(Key::Backup),
            "enabled" => own.remove(Key::State),
            "no-send-proxy" | "no-send-proxy-v2" => shared.remove(Key::ProxyProtocol),
            "check" | "no-check" | "ssl" | "no-ssl" | "agent-check" => {}
            "verify" | "ca-file" | "crt" | "sni" | "verifyhost" | "ssl-min-ver" => {
                words.skip_value()
            }
            "track" | "addr" | "redir" | "on-marked-up" | "usesrc" | "agent-addr" => {
                report.missing(
                    from,
                    format!("{option} {} is not carried over", words.value()),
                );
            }
            _ => words.skip_option(option, from, report),
        }
    }
}

/// Returns an address as weir writes it.
fn address(written: &str, default_port: Option<u16>) -> Option<String> {
    if written.starts_with('/') {
        return Some(format!("unix:{written}"));
    }
    if written.contains('@') {
        return None;
    }
    Some(match written.rsplit_once(':') {
        None => format!("{written}:{}", default_port?),
        Some((host, "")) => format!("{host}:{}", default_port?),
        Some((_, offset)) if offset.starts_with(['+', '-']) => return None,
        // HAProxy ignores a path after the port.
        Some((_, rest)) if rest.contains('/') => {
            return address(written.split('/').next()?, default_port);
        }
        Some(("" | "*" | "0.0.0.0", port)) => format!("127.0.0.1:{port}"),
        Some((host, port)) if host.contains(':') && !host.starts_with('[') => {
            format!("[{host}]:{port}")
        }
        Some(_) => written.to_owned(),
    })
}

fn add_tls(
    file: &HaproxyFile<'_>,
    words: &OptionWords<'_>,
    from: DirectiveId,
    keys: &mut TomlKeys,
) {
    let global = file
        .global
        .setting(&["ssl-server-verify"])
        .map(|line| line.word(1));
    let is_verified = words.last_value("verify").or(global) != Some("none");
    keys.set(Key::TlsInsecureSkipVerify, !is_verified, from);
    let sni = words.last_value("sni").map(Sample::parse);
    let name = match &sni {
        Some(sample)
            if (sample.is_host() || sample.fetch == Fetch::Sni)
                && sample.conversion().is_some() =>
        {
            Some("{host}")
        }
        Some(sample) if sample.call.name == "str" => words
            .last_value("verifyhost")
            .or(Some(&sample.call.argument)),
        _ => words.last_value("verifyhost"),
    };
    match name {
        Some(name) => keys.set_text(Key::TlsServerName, name, from),
        None if is_verified || sni.is_some() => {
            let text = "weir asks for the name in the address and verifies it; see tls.server_name";
            file.report.different(from, text);
        }
        None => {}
    }
    let ca_file = words
        .last_value("ca-file")
        .filter(|path| is_verified && *path != "@system-ca")
        .map(|path| file.path("ca-base", path));
    let own = words
        .last_value("crt")
        .map(|path| file.path("crt-base", path));
    let certificate = own.as_deref().map(|path| (path, path));
    keys::backend_tls_files(keys, ca_file.as_deref(), certificate, from, file.report);
}
