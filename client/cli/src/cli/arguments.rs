//! Extends clap: every flag gets an environment variable, and usage errors can be printed as JSON.

use std::ffi::OsString;

use bazaar_runtime::process::output;
use clap::{
    Arg, ArgAction, ArgMatches, Command, Error, FromArgMatches,
    builder::FalseyValueParser,
    error::{ContextKind, ContextValue, ErrorKind},
    parser::ValueSource,
};

use crate::output::{
    exit::Exit,
    terminal::{print_json_error, print_note},
};

/// Other tools' names for our subcommands, such as `docker compose up`.
const SYNONYMS: [(&str, &str); 7] = [
    ("up", "start"),
    ("down", "stop"),
    ("ps", "status"),
    ("unpause", "resume"),
    ("partition", "isolate"),
    ("history", "status --history"),
    ("export", "stocks --output csv"),
];

/// Parses the command line with the command that `tree` returns. Exits if it is invalid or asks for help.
pub(crate) fn parse<A: FromArgMatches>(tree: impl Fn() -> Command) -> A {
    // clap checks a variable as if its flag had been typed, so parse again without those that do not count.
    let mut void = Vec::new();
    loop {
        let error = match without_variables(tree(), &void).try_get_matches() {
            Ok(matches) => return A::from_arg_matches(&matches).unwrap_or_else(|error| output::refuse(&error)),
            Err(error) => error,
        };
        let mut lenient = without_variables(tree(), &void).ignore_errors(true);
        let given = lenient.try_get_matches_from_mut(std::env::args_os());
        match given.ok().and_then(|given| void_variable(&lenient, &given, &error)) {
            Some(variable) => void.push(variable),
            None => exit_with(&with_better_tip(error, &tree())),
        }
    }
}

/// Finds a variable that turns its flag off, or that `error` reports in conflict with the command line.
fn void_variable(command: &Command, given: &ArgMatches, error: &Error) -> Option<OsString> {
    if let Some((name, given)) = given.subcommand() {
        return void_variable(command.find_subcommand(name)?, given, error);
    }
    let has_source = |arg: &Arg, source| given.value_source(arg.get_id().as_str()) == Some(source);
    let is_off = |arg: &Arg| matches!(arg.get_action(), ArgAction::SetTrue) && !given.get_flag(arg.get_id().as_str());
    let conflicts = |arg: &Arg| {
        let names = [ContextKind::InvalidArg, ContextKind::PriorArg].into_iter().filter_map(|kind| error.get(kind));
        let mut names = names.flat_map(|names| Vec::from_iter(names.to_string().split(", ").map(str::to_owned)));
        error.kind() == ErrorKind::ArgumentConflict && names.any(|name| name == arg.to_string())
    };
    let is_typed = command.get_arguments().any(|arg| has_source(arg, ValueSource::CommandLine) && conflicts(arg));
    let mut variables = command.get_arguments().filter(|arg| has_source(arg, ValueSource::EnvVariable));
    variables.find(|arg| is_off(arg) || (is_typed && conflicts(arg)))?.get_env().map(ToOwned::to_owned)
}

/// Makes `command` and its subcommands ignore the `void` variables.
fn without_variables(command: Command, void: &[OsString]) -> Command {
    if void.is_empty() {
        return command;
    }
    let is_void = |arg: &Arg| void.iter().any(|name| arg.get_env() == Some(name));
    let command = command.mut_args(|arg| if is_void(&arg) { arg.env(None) } else { arg });
    command.mut_subcommands(|subcommand| without_variables(subcommand, void))
}

/// If the unknown subcommand in `error` exists elsewhere in the `tree`, or under another name, suggests that command.
/// clap only suggests a similar spelling at the same level, such as `status` for `start`.
fn with_better_tip(mut error: Error, tree: &Command) -> Error {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else { return error };
    let name = SYNONYMS.iter().find(|(other, _)| other == word).map_or(word.as_str(), |(_, ours)| ours);
    let (name, flags) = name.split_at(name.find(" --").unwrap_or(name.len()));
    let commands: Vec<String> = paths_to(name, tree).into_iter().map(|path| path + flags).collect();
    if !commands.is_empty() {
        let tip = format!("the command is '{}'", commands.join("' or '"));
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// The command lines that lead from `command` to a subcommand with this name, such as `bazaar cluster kill`.
fn paths_to(name: &str, command: &Command) -> Vec<String> {
    let mut paths = Vec::new();
    // clap's own subcommand `help` has a copy of the whole tree.
    for subcommand in command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help") {
        let below = if subcommand.get_name() == name { vec![name.to_owned()] } else { paths_to(name, subcommand) };
        paths.extend(below.iter().map(|path| format!("{} {path}", command.get_name())));
    }
    paths
}

/// Prints clap's help or usage error and exits. Errors are printed as JSON if JSON output was requested.
fn exit_with(error: &Error) -> ! {
    // The standard library's message for text that is not a number is obscure, so replace it with a hint.
    let message = error.to_string().replace("invalid digit found in string", "expected a whole number");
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
/// environment `variable`. This scans the words manually because it runs after clap has rejected them.
fn wants_json(words: &[String], variable: Option<&str>) -> bool {
    // Find the value of the last `--output VALUE` or `--output=VALUE`.
    let flag = words.iter().enumerate().rev().find_map(|(at, word)| match word.strip_prefix("--output")? {
        "" => words.get(at + 1).map(String::as_str),
        value => value.strip_prefix('='),
    });
    flag.or(variable) == Some("json")
}

/// Lists the global options only in the help of `tree` itself. All subcommands still accept them.
pub(crate) fn with_global_help_once(tree: Command) -> Command {
    let globals = tree.get_arguments().filter(|arg| arg.is_global_set());
    let hidden: Vec<Arg> = globals.map(|arg| arg.clone().hide(true)).collect();
    // clap does not copy a global option to a subcommand that already has one with the same id.
    tree.mut_subcommands(|subcommand| with_pointer_to_global_help(subcommand.args(&hidden)))
}

fn with_pointer_to_global_help(command: Command) -> Command {
    // Without `ansi`, every start of the CLI would search all examples for styles to strip.
    let examples = command.get_after_help().map(|text| text.ansi().to_string()).unwrap_or_default();
    let text = format!(
        "For global options, such as --url and --output, and for variables, see 'bazaar --help'.\n\n{examples}"
    );
    command.after_help(text).mut_subcommands(with_pointer_to_global_help)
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
    // clap needs `'static` names. The tree is built only a few times per process, so this leaks little.
    let name: &'static str = variable(path, &arg).leak();
    let arg = if arg.get_env().is_some() { arg } else { arg.env(name) };
    // `bazaar --help` states the rule, so only its exceptions are shown.
    let follows_rule = arg.get_env().is_some_and(|own| own == name);
    let arg = arg.hide_env_values(true).hide_env(follows_rule);
    // Let the variable turn a Boolean flag off with 0, false, no, off or an empty string.
    if matches!(arg.get_action(), ArgAction::SetTrue) { arg.value_parser(FalseyValueParser::new()) } else { arg }
}

/// Returns a flag's environment variable name. For example, `--frontends` of `bazaar cluster start` has
/// `BAZAAR_CLUSTER_START_FRONTENDS`.
fn variable(path: &[String], arg: &Arg) -> String {
    let flag = arg.get_long().unwrap_or(arg.get_id().as_str());
    let words: Vec<&str> = std::iter::once("bazaar").chain(path.iter().map(String::as_str)).chain([flag]).collect();
    words.join("_").replace('-', "_").to_uppercase()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_subcommand_in_the_wrong_place_or_under_another_name_is_found() {
        for (line, expected) in [
            ("bazaar kill leader", "the command is 'bazaar cluster kill'"),
            ("bazaar start", "the command is 'bazaar cluster start'"),
            ("bazaar cluster up", "the command is 'bazaar cluster start'"),
            ("bazaar history", "the command is 'bazaar status --history'"),
            ("bazaar cluster tour", "the command is 'bazaar tour'"),
            ("bazaar add", "the command is 'bazaar stocks add' or 'bazaar members add'"),
            ("bazaar statsu", "'status'"),
        ] {
            let mut tree = crate::cli::tree();
            let error = tree.try_get_matches_from_mut(line.split(' ')).unwrap_err();
            let text = super::with_better_tip(error, &tree).to_string();
            assert!(text.contains(expected) && text.matches("tip:").count() == 1, "{line}: {text}");
        }
    }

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

    #[test]
    fn global_options_work_everywhere_but_are_listed_once() {
        let parse = |line: &str| super::with_global_help_once(crate::cli::tree()).try_get_matches_from(line.split(' '));
        for (line, lists_them) in
            [("bazaar --help", true), ("bazaar buy --help", false), ("bazaar cluster kill -h", false)]
        {
            assert_eq!(parse(line).unwrap_err().to_string().contains("--certificate-key"), lists_them, "{line}");
        }
        for line in [
            "bazaar --output json members list",
            "bazaar members --output json list",
            "bazaar members list --output json",
        ] {
            assert_eq!(parse(line).unwrap().get_one("output"), Some(&crate::output::terminal::Format::Json), "{line}");
        }
    }

    #[test]
    fn the_help_names_only_irregular_variables_and_never_shows_a_value() {
        let tree = super::with_global_help_once(crate::cli::tree());
        assert!(tree.get_arguments().all(clap::Arg::is_hide_env_values_set));
        let order = tree.find_subcommand("order").unwrap();
        assert!(order.get_positionals().all(|arg| arg.get_env().is_none()));
        let help = |line: &str| tree.clone().try_get_matches_from(line.split(' ')).unwrap_err().to_string();
        assert!(help("bazaar order --help").contains("BAZAAR_KEY"));
        let top = help("bazaar --help");
        assert!(!top.contains("[env:") && top.contains("\n\nTrading:\n  stocks  "), "{top}");
    }
}
