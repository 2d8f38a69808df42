//! Hints for command lines that are invalid here, but not for HAProxy or nginx, or that lack a
//! word.

use clap::CommandFactory as _;

use super::{Cli, stderr};

/// Prints why a command line is invalid, and the command that was probably meant. Also prints help,
/// which clap returns as an error. Returns the exit code.
#[must_use]
pub fn rejected(error: &clap::Error) -> u8 {
    let code = u8::try_from(error.exit_code()).unwrap_or(1);
    let words: Vec<String> = std::env::args_os()
        .skip(1)
        .map(|argument| argument.to_string_lossy().into_owned())
        .collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match meant(&words) {
        // The rest of clap's message suggests commands with similar names, so it is left out.
        Some(meant) if code > 0 => {
            let text = error.to_string();
            let first = text.split("\n\n").next().unwrap_or_default().trim_end();
            stderr::print_line(format_args!("{first}\n\nDid you mean: {meant}"));
        }
        // There is nothing left to do if stderr is closed.
        _ => drop(error.print()),
    }
    code
}

/// Returns the command that was probably meant. `words` are those after the name of the program.
fn meant(words: &[&str]) -> Option<String> {
    match words {
        ["-s", "reload"] => Some("weir ctl reload".to_owned()),
        ["-s" | "ctl", "stop" | "quit"] | ["stop" | "quit"] => {
            Some("systemctl stop weir".to_owned())
        }
        ["ctl", rest @ ..] => {
            let rest: Vec<&str> = rest
                .iter()
                .copied()
                .filter(|word| !word.starts_with('-'))
                .collect();
            for_haproxy(&rest).or_else(|| without_type(&rest))
        }
        [file, ..] if file.contains(['.', '/']) => Some(format!("weir run {}", words.join(" "))),
        [first, ..] => {
            let command = Cli::command();
            let ctl = command.find_subcommand("ctl")?;
            ctl.find_subcommand(first)?;
            Some(format!("weir ctl {}", words.join(" ")))
        }
        [] => None,
    }
}

/// Translates a command of HAProxy's runtime API.
fn for_haproxy(words: &[&str]) -> Option<String> {
    Some(match words {
        ["show", "servers" | "backend", ..] => "weir ctl backend list".to_owned(),
        ["show", "errors", ..] => "weir ctl log --status 5xx".to_owned(),
        ["show", "info" | "stat", ..] => "weir ctl status".to_owned(),
        ["show", "ssl", "cert", ..] => "weir ctl certificate list".to_owned(),
        ["disable", "server", name] => on_backend("maint", name),
        ["enable", "server", name] => on_backend("ready", name),
        [
            "set",
            "server",
            name,
            "state",
            state @ ("drain" | "maint" | "ready"),
        ] => on_backend(state, name),
        ["set", "server", name, "weight", weight] | ["set", "weight", name, weight] => {
            format!("{} {weight}", on_backend("weight", name))
        }
        ["add", "server", name, address, ..] => match name.split_once('/') {
            Some((group, id)) => format!("weir ctl backend add {group} {address} --id {id}"),
            None => return None,
        },
        ["del", "server", name] => on_backend("remove", name),
        ["backend", "add" | "list", ..] => return None,
        ["backend", verb, name, rest @ ..] if name.contains('/') => {
            let rest: String = rest.iter().map(|word| format!(" {word}")).collect();
            on_backend(verb, name) + &rest
        }
        _ => return None,
    })
}

/// Returns a command for a server, which HAProxy names BACKEND/SERVER.
fn on_backend(verb: &str, name: &str) -> String {
    format!("weir ctl backend {verb} {}", name.replacen('/', " ", 1))
}

/// Adds the type of object to a command that lacks it, if only one type has that command.
fn without_type(words: &[&str]) -> Option<String> {
    let command = Cli::command();
    let verb = words.first()?;
    let mut types = command
        .find_subcommand("ctl")?
        .get_subcommands()
        .filter(|of| of.find_subcommand(verb).is_some());
    let only = types.next()?;
    if types.next().is_some() {
        return None;
    }
    Some(format!("weir ctl {} {}", only.get_name(), words.join(" ")))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn commands_of_other_load_balancers_lead_to_ours() {
        for (line, expected) in [
            ("-s reload", "weir ctl reload"),
            ("reload", "weir ctl reload"),
            ("status --json", "weir ctl status --json"),
            ("ctl show servers state", "weir ctl backend list"),
            ("ctl show stat", "weir ctl status"),
            ("ctl disable server app/b1", "weir ctl backend maint app b1"),
            ("ctl enable server app/b1", "weir ctl backend ready app b1"),
            (
                "ctl set server app/b1 weight 5",
                "weir ctl backend weight app b1 5",
            ),
            (
                "ctl set weight app/b1 5",
                "weir ctl backend weight app b1 5",
            ),
            (
                "ctl set server app/b1 state drain",
                "weir ctl backend drain app b1",
            ),
            (
                "ctl add server app/b1 10.0.0.1:80",
                "weir ctl backend add app 10.0.0.1:80 --id b1",
            ),
            (
                "ctl backend weight app/b1 5",
                "weir ctl backend weight app b1 5",
            ),
            ("ctl drain app b1", "weir ctl backend drain app b1"),
            ("weir.toml", "weir run weir.toml"),
        ] {
            let words: Vec<&str> = line.split(' ').collect();
            let is_valid = |line: &str| Cli::try_parse_from(line.split(' ')).is_ok();
            assert!(!is_valid(&format!("weir {line}")), "{line}");
            assert_eq!(meant(&words).as_deref(), Some(expected), "{line}");
            assert!(is_valid(expected), "{expected}");
        }
        for line in ["stop", "ctl stop", "-s quit"] {
            let words: Vec<&str> = line.split(' ').collect();
            assert_eq!(meant(&words).as_deref(), Some("systemctl stop weir"));
        }
        for line in ["", "walk", "ctl list", "ctl backend drain app"] {
            let words: Vec<&str> = line.split(' ').collect();
            assert_eq!(meant(&words), None, "{line}");
        }
    }
}
