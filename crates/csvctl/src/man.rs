//! `csvctl man`: manual pages of csvctl and of each of its commands.

use anyhow::Context;
use std::fs;
use std::path::Path;

/// Writes the pages into a directory, which is made if need be. Returns how many.
pub(crate) fn write(mut command: clap::Command, dir: &Path) -> anyhow::Result<usize> {
    fs::create_dir_all(dir).with_context(|| format!("cannot create the directory {}", dir.display()))?;
    command.build();
    pages(&command, dir)
}

fn pages(command: &clap::Command, dir: &Path) -> anyhow::Result<usize> {
    let page = clap_mangen::Man::new(command.clone()).manual("csvfs");
    let file = page.get_filename();
    page.generate_to(dir).with_context(|| format!("cannot write {} in {}", file, dir.display()))?;
    let mut shown = command.get_subcommands().filter(|sub| !sub.is_hide_set() && sub.get_name() != "help");
    shown.try_fold(1, |count, sub| Ok(count + pages(sub, dir)?))
}
