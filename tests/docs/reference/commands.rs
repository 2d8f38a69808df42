//! The page of the commands, from the definition of the command line.

use clap::{Arg, Command, CommandFactory as _};

use super::{sentence, table};

const INTRODUCTION: &str = "\
# Commands

weir is one binary. `weir run` serves traffic, and the other commands check, query or change a node.
Each command prints its part of this page with `--help`.
";

pub(crate) fn page() -> String {
    let root = weir_cli::Cli::command();
    let mut text = INTRODUCTION.to_owned();
    write_details(&root, "weir", &mut text);
    write_subcommands(&root, "weir", &mut text);
    text
}

fn subcommands(command: &Command) -> Vec<&Command> {
    let mut visible: Vec<&Command> = command
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
        .collect();
    visible.sort_by_key(|command| command.get_name());
    visible
}

fn write_subcommands(parent: &Command, parent_name: &str, text: &mut String) {
    for command in subcommands(parent) {
        let name = format!("{parent_name} {}", command.get_name());
        let level = "#".repeat(name.split(' ').count().min(4));
        *text += &format!("\n{level} {name}\n\n{}\n", about(command));
        let aliases: Vec<&str> = command.get_visible_aliases().collect();
        if !aliases.is_empty() {
            *text += &format!("\nThe command is also called `{}`.\n", aliases.join("`, `"));
        }
        if !command.has_subcommands() {
            *text += &format!("\nUsage: `{}`\n", usage(command, &name));
        }
        write_details(command, &name, text);
        write_subcommands(command, &name, text);
    }
}

/// Writes the list of subcommands, the arguments, and the end of the help text.
fn write_details(command: &Command, name: &str, text: &mut String) {
    let rows: Vec<String> = subcommands(command)
        .into_iter()
        .map(|inner| {
            let anchor = format!("{name} {}", inner.get_name()).replace(' ', "-");
            let about = about(inner);
            let summary = about.split_inclusive(". ").next().unwrap_or_default();
            format!(
                "[`{}`](#{anchor}) | {}",
                inner.get_name(),
                summary.trim_end()
            )
        })
        .collect();
    *text += &table(&["command", "purpose"], &rows);
    let rows: Vec<String> = arguments(command)
        .map(|argument| format!("`{}` | {}", spelling(argument), meaning(argument)))
        .collect();
    if command.has_subcommands() && !rows.is_empty() {
        *text += "\nThese options apply to all of its commands:\n";
    }
    *text += &table(&["argument", "meaning"], &rows);
    if let Some(more) = command.get_after_help() {
        *text += "\n<!-- test: skip is a help text -->";
        *text += &format!("\n```text\n{}\n```\n", more.to_string().trim_end());
    }
}

fn about(command: &Command) -> String {
    let about = command.get_long_about().or(command.get_about());
    sentence(&about.map(ToString::to_string).unwrap_or_default())
}

fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    let options = command
        .get_arguments()
        .filter(|argument| !argument.is_positional());
    command
        .get_positionals()
        .chain(options)
        .filter(|argument| !argument.is_hide_set())
}

fn usage(command: &Command, name: &str) -> String {
    let usage = command.clone().bin_name(name).render_usage().to_string();
    usage.trim_start_matches("Usage: ").replace('\n', " ")
}

/// Returns an argument as it is written, such as `-c, --config FILE`.
fn spelling(argument: &Arg) -> String {
    let value = match argument.get_value_names() {
        Some([name, ..]) => name.to_string(),
        _ => argument.get_id().as_str().to_uppercase(),
    };
    let short = argument.get_short().map(|short| format!("-{short}"));
    let long = argument.get_long().map(|long| format!("--{long}"));
    let names: Vec<String> = short.into_iter().chain(long).collect();
    let names = names.join(", ");
    if argument.is_positional() {
        value
    } else if !argument.get_action().takes_values() {
        names
    } else if argument.is_require_equals_set() {
        format!("{names}[={value}]")
    } else {
        format!("{names} {value}")
    }
}

fn meaning(argument: &Arg) -> String {
    let help = argument.get_help().map(ToString::to_string);
    let help = help.unwrap_or_default();
    let mut parts = match help
        .strip_suffix(']')
        .and_then(|help| help.split_once(" [default: "))
    {
        Some((help, default)) if !default.contains(']') => {
            vec![sentence(help), sentence(&format!("Default: {default}"))]
        }
        _ => vec![sentence(&help)],
    };
    if argument.get_action().takes_values() {
        let values: Vec<String> = argument
            .get_possible_values()
            .iter()
            .filter(|value| !value.is_hide_set())
            .map(|value| format!("`{}`", value.get_name()))
            .collect();
        if !values.is_empty() {
            parts.push(format!("One of {}.", values.join(", ")));
        }
        if let [default] = argument.get_default_values() {
            parts.push(format!("Default: `{}`.", default.display()));
        }
    }
    if let Some(variable) = argument.get_env() {
        parts.push(format!("Environment: `{}`.", variable.display()));
    }
    parts.join(" ")
}
