//! Checks that every `csvctl` command and option that the manual or a message names exists.

use super::repository;
use crate::Cli;
use clap::{Command, CommandFactory};
use std::path::Path;

/// The code of a page: each line of a fenced block, with its continuation lines, and each inline span.
fn code_of(page: &str) -> Vec<String> {
    let mut code = Vec::new();
    for (index, part) in page.split("```").enumerate() {
        if index % 2 == 1 {
            code.extend(part.replace("\\\n", " ").lines().map(str::to_owned));
        } else {
            code.extend(part.split('`').skip(1).step_by(2).map(str::to_owned));
        }
    }
    code
}

/// The first word after `csvctl` that is no subcommand or option. Upper-case words are placeholders.
fn unknown_word<'a>(csvctl: &Command, line: &'a str) -> Option<&'a str> {
    let mut command = csvctl;
    let mut words = line.split_whitespace().take_while(|word| !["|", "&&", ">", "#", "--"].contains(word));
    while let Some(word) = words.next() {
        if let Some(long) = word.strip_prefix("--") {
            match command.get_arguments().find(|argument| argument.get_long() == Some(long)) {
                Some(argument) if argument.get_action().takes_values() => _ = words.next(),
                Some(_) => {}
                None => return Some(word),
            }
        } else if command.has_subcommands() && word.chars().any(char::is_lowercase) {
            match command.find_subcommand(word) {
                Some(subcommand) => command = subcommand,
                None => return Some(word),
            }
        }
    }
    None
}

fn unknown_words(page: &str) -> Vec<String> {
    let mut csvctl = Cli::command();
    csvctl.build();
    let code = code_of(page);
    let lines = code.iter().flat_map(|code| code.split("csvctl ").skip(1));
    lines.filter_map(|line| Some(format!("`{}` in `csvctl {line}`", unknown_word(&csvctl, line)?))).collect()
}

#[test]
fn wrong_commands_and_options_are_found() {
    let page = "`csvctl --lab x volume list` `csvctl volume lst`\n```sh\ncsvctl vm add a \\\n --ram 1\n```\n";
    let found = unknown_words(page);
    assert!(matches!(&found[..], [a, b] if a.starts_with("`lst`") && b.starts_with("`--ram`")), "{found:?}");
}

#[test]
fn the_manual_names_only_commands_and_options_that_exist() {
    let mut unknown = Vec::new();
    for directory in [repository(), repository().join("docs"), repository().join("docs/reference")] {
        for path in std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            if path.extension().is_some_and(|extension| extension == "md")
                && !path.ends_with("reference/commands.md")
            {
                let found = unknown_words(&std::fs::read_to_string(&path).unwrap());
                unknown.extend(found.iter().map(|word| format!("{}: {word}", path.display())));
            }
        }
    }
    assert!(unknown.is_empty(), "{unknown:#?}");
}

/// The commands that the messages of a source file quote, each up to its first interpolated value.
fn quoted_commands(source: &str) -> Vec<String> {
    let code: Vec<&str> = source.lines().map(str::trim).filter(|line| !line.starts_with("//")).collect();
    let code = code.join("\n").replace("\\\n", "");
    let quoted = code.split("`csvctl ").skip(1);
    quoted.filter_map(|rest| rest.split(['`', '{', '$', '\\', '\n']).next()).map(str::to_owned).collect()
}

fn check_messages(csvctl: &Command, path: &Path, unknown: &mut Vec<String>) {
    if path.is_dir() {
        for entry in std::fs::read_dir(path).unwrap() {
            check_messages(csvctl, &entry.unwrap().path(), unknown);
        }
    } else if !path.ends_with(file!())
        && let Ok(source) = std::fs::read_to_string(path)
    {
        let wrong = quoted_commands(&source).into_iter().filter(|line| unknown_word(csvctl, line).is_some());
        unknown.extend(wrong.map(|line| format!("{}: `csvctl {line}`", path.display())));
    }
}

#[test]
fn commands_are_found_in_messages() {
    let source = "// `csvctl old`\nbail!(\"see `csvctl node \\\n    list`, then `csvctl vm start {vm}`\")";
    assert_eq!(quoted_commands(source), ["node list", "vm start "]);
}

#[test]
fn messages_name_only_commands_and_options_that_exist() {
    let mut csvctl = Cli::command();
    csvctl.build();
    let mut unknown = Vec::new();
    for directory in ["crates", "csvfs", "coordinator", "console/src", "packaging"] {
        check_messages(&csvctl, &repository().join(directory), &mut unknown);
    }
    assert!(unknown.is_empty(), "{unknown:#?}");
}
