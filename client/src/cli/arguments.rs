//! Extends clap: every flag gets an environment variable, and usage errors can be printed as JSON.

use bazaar_server::process::output;
use clap::{Arg, ArgAction, Command, Error, FromArgMatches, builder::FalseyValueParser, error::ErrorKind};

use crate::output::{
    exit::Exit,
    terminal::{print_json_error, print_note},
};

/// Parses the command line. Exits if it is invalid or asks for help.
pub(crate) fn parse<A: FromArgMatches>(tree: Command) -> A {
    let matches = tree.try_get_matches().unwrap_or_else(|error| exit_with(&error));
    A::from_arg_matches(&matches).unwrap_or_else(|error| output::refuse(&error))
}

/// Prints the help or the usage error that clap has produced, and exits. An error is printed as JSON if the user asked
/// for JSON output.
fn exit_with(error: &Error) -> ! {
    // The standard library's message for text that is not a number is obscure, so replace it with advice.
    let message = error.to_string().replace("invalid digit found in string", "give a whole number");
    let words: Vec<String> = std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    match message.strip_prefix("error: ") {
        Some(reason) if wants_json(&words, std::env::var("BAZAAR_OUTPUT").ok().as_deref()) => {
            print_json_error(Exit::Usage, None, reason.trim_end());
        }
        _ if error.kind() == ErrorKind::ValueValidation => print_note(message.trim_end()),
        _ => output::refuse(error),
    }
    std::process::exit(Exit::Usage.code().into())
}

/// Whether the user asked for JSON output, with `--output` among the `words` of the command line or with the
/// environment `variable`. This searches the words by hand, because it is needed when clap has rejected them.
fn wants_json(words: &[String], variable: Option<&str>) -> bool {
    // Find the value of the last `--output VALUE` or `--output=VALUE`.
    let flag = words.iter().enumerate().rev().find_map(|(at, word)| match word.strip_prefix("--output")? {
        "" => words.get(at + 1).map(String::as_str),
        value => value.strip_prefix('='),
    });
    flag.or(variable) == Some("json")
}

/// Gives every flag of `command` and of its subcommands an environment variable. `path` is the list of subcommand names
/// that leads to `command`, such as `["cluster", "start"]`.
pub(crate) fn with_variables(command: Command, path: &[String]) -> Command {
    let command = command.mut_args(|arg| if arg.is_positional() { arg } else { with_variable(arg, path) });
    command.mut_subcommands(|subcommand| {
        let path = [path, &[subcommand.get_name().to_owned()]].concat();
        with_variables(subcommand, &path)
    })
}

/// Gives one flag its environment variable, unless it has one. The help never shows the value, which may be a token.
fn with_variable(arg: Arg, path: &[String]) -> Arg {
    // clap needs names that live for ever. The tree is built once or twice per process, so this leaks little.
    let name: &'static str = variable(path, &arg).leak();
    let arg = if arg.get_env().is_some() { arg } else { arg.env(name) };
    let arg = arg.hide_env_values(true);
    // For a flag without a value, let the variable say "off" with 0, false, no, off or an empty text.
    if matches!(arg.get_action(), ArgAction::SetTrue) { arg.value_parser(FalseyValueParser::new()) } else { arg }
}

/// Names the environment variable of a flag. For example, `--frontends` of `bazaar cluster start` has
/// `BAZAAR_CLUSTER_START_FRONTENDS`.
fn variable(path: &[String], arg: &Arg) -> String {
    let flag = arg.get_long().unwrap_or(arg.get_id().as_str());
    let words: Vec<&str> = std::iter::once("bazaar").chain(path.iter().map(String::as_str)).chain([flag]).collect();
    words.join("_").replace('-', "_").to_uppercase()
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_invalid_command_line_selects_the_format_of_its_error() {
        let wants_json = |line: &str, variable| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            super::wants_json(&words, variable)
        };
        assert!(wants_json("bazaar --output json query", None) && wants_json("bazaar query --output=json", None));
        assert!(wants_json("bazaar query", Some("json")) && !wants_json("bazaar query", None));
        assert!(!wants_json("bazaar query --output table", Some("json")) && !wants_json("bazaar --output", None));
    }
}
