//! The command reference, generated from the definitions that clap parses.

use super::{assert_current, row, sentence, table};
use crate::Cli;
use clap::{Arg, ArgAction, Command, CommandFactory};

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|sub| !sub.is_hide_set() && sub.get_name() != "help")
}

fn about(command: &Command) -> String {
    sentence(&command.get_long_about().or(command.get_about()).map(ToString::to_string).unwrap_or_default())
}

fn describe(argument: &Arg) -> String {
    let help = argument.get_long_help().or(argument.get_help());
    let mut text = sentence(&help.map(ToString::to_string).unwrap_or_default());
    if !argument.get_action().takes_values() {
        return text;
    }
    let values = argument.get_possible_values();
    let values: Vec<&str> = values.iter().map(clap::builder::PossibleValue::get_name).collect();
    if !values.is_empty() {
        text += &format!(" Values: `{}`.", values.join("`, `"));
    }
    if let (Some(default), false) =
        (argument.get_default_values().first(), argument.is_hide_default_value_set())
    {
        text += &format!(" Default: `{}`.", default.to_string_lossy());
    }
    text
}

/// The table of a command's global arguments, or of its own. Empty if it has none.
fn arguments(command: &Command, global: bool) -> String {
    let rows: String = command
        .get_arguments()
        .filter(|argument| !argument.is_hide_set() && argument.is_global_set() == global)
        .filter(|argument| !matches!(argument.get_action(), ArgAction::Help | ArgAction::Version))
        .map(|argument| row(&[&format!("`{argument}`"), &describe(argument)]))
        .collect();
    if rows.is_empty() { rows } else { format!("\n{}{rows}", table(&["Argument", "Description"])) }
}

fn sections(parent: &Command, path: &str, heading: &str, page: &mut String) {
    for command in visible_subcommands(parent) {
        let path = format!("{path} {}", command.get_name());
        *page += &format!("\n{heading} {path}\n\n{}\n", about(command));
        if !command.has_subcommands() {
            let usage = command.clone().render_usage().to_string();
            *page += &format!("\n```text\n{}\n```\n", usage.trim_start_matches("Usage: "));
        }
        *page += &arguments(command, false);
        sections(command, &path, &format!("{heading}#"), page);
    }
}

#[test]
fn the_commands_page_is_current() {
    let mut csvctl = Cli::command();
    csvctl.build();
    let mut page = String::from(
        "# Commands\n\n`csvctl help COMMAND` and the manual pages (`man csvctl`) have the same texts.\n\n",
    );
    page += &table(&["Command", "Description"]);
    for command in visible_subcommands(&csvctl) {
        page += &row(&[&format!("[`{0}`](#csvctl-{0})", command.get_name()), &about(command)]);
    }
    page += &format!("\n## Global options\n{}", arguments(&csvctl, true));
    sections(&csvctl, "csvctl", "##", &mut page);
    assert_current("commands.md", &page);
}
