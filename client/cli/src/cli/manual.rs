//! `bazaar completions` and `bazaar man`, generated from the command tree.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use clap::{Args, Command};
use clap_complete::Shell;
use serde::Serialize;

use crate::{
    context::Context,
    output::{Report, counted},
};

const COMPLETIONS_EXAMPLES: &str = "\
Examples:
  bazaar completions bash
  bazaar completions zsh
  bazaar completions fish

Save the script as:
  bash  ~/.local/share/bash-completion/completions/bazaar
  zsh   _bazaar in a directory on $fpath
  fish  ~/.config/fish/completions/bazaar.fish";

const MAN_EXAMPLES: &str = "\
Examples:
  bazaar man    print the main page; read it with: bazaar man | man -l -
  bazaar man --dir ~/.local/share/man/man1";

#[derive(Debug, Args)]
#[command(after_help = COMPLETIONS_EXAMPLES)]
pub struct CompletionsArgs {
    /// Shell to generate the script for.
    #[arg(value_enum)]
    shell: Shell,
}

#[derive(Debug, Args)]
#[command(after_help = MAN_EXAMPLES)]
pub struct ManArgs {
    /// Write the pages of all commands to this directory. Creates it if needed.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// A completion script or a manual page, as a report. `name` is the shell, or the file name of the page.
#[derive(Debug, Serialize)]
struct Text {
    name: String,
    text: String,
}

impl Report for Text {
    fn to_text(&self, _colour: bool) -> String {
        self.text.trim_end().to_owned()
    }
}

/// The report of `bazaar man --dir`: the directory, and the file names of the pages that were written there.
#[derive(Debug, Serialize)]
struct Written {
    dir: PathBuf,
    pages: Vec<String>,
}

impl Report for Written {
    fn to_text(&self, _colour: bool) -> String {
        format!("wrote {} to {}", counted(self.pages.len() as u64, "page"), self.dir.display())
    }
}

/// Runs `bazaar completions`: prints the completion script for a shell.
pub fn completions(context: &Context, args: &CompletionsArgs, mut tree: Command) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut tree, "bazaar", &mut script);
    context.printer.print(&Text { name: args.shell.to_string(), text: String::from_utf8(script)? });
    Ok(())
}

/// Runs `bazaar man`: prints the main manual page, or with `--dir` writes the pages of all commands.
pub fn man(context: &Context, args: &ManArgs, tree: Command) -> Result<()> {
    let tree = built(tree);
    let Some(dir) = &args.dir else {
        let (name, text) = page(&tree)?;
        context.printer.print(&Text { name, text });
        return Ok(());
    };
    let pages = write_pages(&tree, dir).with_context(|| format!("cannot write to --dir {}", dir.display()))?;
    context.printer.print(&Written { dir: dir.clone(), pages });
    Ok(())
}

/// Finalises the command tree so that each subcommand has its full name and the global flags.
pub(crate) fn built(tree: Command) -> Command {
    let mut tree = tree.disable_help_subcommand(true);
    tree.build();
    tree
}

/// Renders the manual page of a command. Returns its file name, such as `bazaar-members-add.1`, and its text.
fn page(command: &Command) -> Result<(String, String)> {
    let name = command.get_display_name().unwrap_or(command.get_name()).to_owned();
    let mut text = Vec::new();
    clap_mangen::Man::new(command.clone()).title(name.to_uppercase()).render(&mut text)?;
    Ok((format!("{name}.1"), String::from_utf8(text)?))
}

/// Writes the pages of a command and its subcommands, except hidden ones. Returns their file names.
pub(crate) fn write_pages(command: &Command, dir: &Path) -> Result<Vec<String>> {
    fs::create_dir_all(dir)?;
    let (name, text) = page(command)?;
    fs::write(dir.join(&name), text)?;
    let mut names = vec![name];
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        names.extend(write_pages(subcommand, dir)?);
    }
    Ok(names)
}
