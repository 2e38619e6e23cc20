//! Defines the `bazaar` command line and dispatches to the selected command.
//!
//! Start reading at [`main`]. It parses the arguments, builds the [`Context`], calls `dispatch`, and turns
//! an error into a message and an exit code.
//!
//! The help, the environment variables, the completion scripts and the manual pages all come from one [`tree`] of
//! commands, so they cannot disagree. For example, the flag `--wait-s` of `bazaar init` is declared once, as a field.
//! It then has the variable `BAZAAR_INIT_WAIT_S`, and its doc comment appears in `--help` and in `bazaar-init.1`.
//!
//! A new command needs a variant of [`Command`], a place in `GROUPS`, and a line in `dispatch`.

mod arguments;
pub mod manual;

use std::{io, path::Path, process::ExitCode};

use anyhow::{Context as _, Result, bail};
use bazaar_runtime::process::output;
use bazaar_shop::{AccountId, Side};
use clap::{CommandFactory, Parser, Subcommand};
use tokio::runtime::{Builder, Runtime};

use crate::{
    commands::{
        experiments::{bench, failover, sweep, tour, workload},
        operations::{
            backup::{self, recover, restore},
            certs, check, cluster, config, deploy, finalize, init, log, members, ready, setup, status, tokens,
        },
        trading::{account, basket, orders, query, stocks, trade},
    },
    context::{Context, GlobalArgs, Purpose},
    local_cluster::local_credentials,
    output::{
        COLUMNS,
        exit::{CliError, Exit, flags_to_check},
        terminal::{self, Format},
        wrapped,
    },
};

/// The number of threads in the async runtime of most commands.
const WORKER_THREADS: usize = 2;

/// The headings in `bazaar --help`, each with the names of its commands. The help shows one spelling of each command.
/// `lookup` (for `query`) and `trade` (for `buy` and `sell`) are hidden, but must keep working because scripts use
/// them.
const GROUPS: [(&str, &str); 3] = [
    ("Trading", "stocks query buy sell basket return order orders account"),
    (
        "Operating",
        "status cluster check log ready setup init members finalize backup restore recover config certs tokens completions man",
    ),
    ("Experimenting", "tour workload failover bench sweep"),
];

const EXAMPLES: &str = "\
Examples:
  bazaar cluster start                  start a cluster on this machine
  bazaar tour                           take a guided tour of it
  bazaar stocks                         list all stocks
  bazaar buy GameStart 3                buy three and print the order
  bazaar orders --follow                show new orders as they are made
  bazaar status                         show the state of the cluster

Every flag has an environment variable: BAZAAR_<COMMAND>_<FLAG>, or BAZAAR_<FLAG> for global options. \
The command line takes precedence. Flags without a value are off if the variable is 0, false, no, off or empty. \
NO_COLOR and CLICOLOR_FORCE are supported.";

/// The stock bazaar CLI: trade, and run, test or benchmark a cluster.
#[derive(Debug, Parser)]
#[command(name = "bazaar", version, max_term_width = COLUMNS)]
pub struct Cli {
    #[command(flatten)]
    pub global: GlobalArgs,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Take a guided tour of Raft: leader crash, partition, quorum loss.
    Tour(tour::TourArgs),
    /// Run random lookups and trades; verify every acknowledged order.
    Workload(workload::WorkloadArgs),
    /// List, add, change, remove or import stocks.
    Stocks(stocks::StocksArgs),
    /// Look up a stock.
    #[command(alias = "lookup")]
    Query(query::QueryArgs),
    /// Buy a stock.
    #[command(after_help = trade::examples("buy"))]
    Buy(trade::TradeArgs),
    /// Sell a stock.
    #[command(after_help = trade::examples("sell"))]
    Sell(trade::TradeArgs),
    /// Buy or sell a stock, with the type of trade as an argument.
    #[command(hide = true, after_help = trade::examples("trade buy"))]
    Trade {
        /// Type of trade: buy or sell.
        side: Side,
        #[command(flatten)]
        args: trade::TradeArgs,
    },
    /// Trade several stocks atomically, or hold them until payment.
    Basket(basket::BasketArgs),
    /// Return all or part of a purchase at its original price.
    Return(trade::ReturnArgs),
    /// Show what an account owns and has on hold.
    #[command(after_help = account::EXAMPLES)]
    Account {
        /// The account to show.
        id: AccountId,
    },
    /// Show an order.
    Order(orders::OrderArgs),
    /// List orders, or follow new ones.
    Orders(orders::OrdersArgs),
    /// Verify that all copies agree and no order is lost or duplicated.
    Check(check::CheckArgs),
    /// Show each process's state and how many replicas can still fail.
    Status(status::StatusArgs),
    /// Start, stop, kill and replace the processes of a local cluster.
    Cluster(cluster::ClusterArgs),
    /// Check the configuration.
    Config(config::ConfigArgs),
    /// Generate multi-host configuration, certificates and tokens.
    Setup(setup::SetupArgs),
    /// Make a decision for the installation scripts.
    #[command(hide = true)]
    Deploy(deploy::DeployArgs),
    /// Create a cluster from replicas with empty data directories.
    Init(init::InitArgs),
    /// Check whether a process is ready, or wait until it is.
    Ready(ready::ReadyArgs),
    /// List, add, remove or replace cluster members.
    Members(members::MembersArgs),
    /// Make an upgrade final, which turns on the new release's features.
    #[command(after_help = finalize::EXAMPLES)]
    Finalize,
    /// Measure failover time under load, then verify all data.
    Failover(failover::FailoverArgs),
    /// Show a replica's Raft log.
    Log(log::LogArgs),
    /// Back up a running replica, or verify a backup.
    Backup(backup::BackupArgs),
    /// Replace the cluster's data with a backup.
    Restore(restore::RestoreArgs),
    /// Write a backup from the data directories of stopped replicas.
    Recover(recover::RecoverArgs),
    /// Create, renew or list TLS certificates.
    Certs(certs::CertsArgs),
    /// Create access tokens.
    Tokens(tokens::TokensArgs),
    /// Measure throughput and latency.
    Bench(bench::BenchArgs),
    /// Chart latency by trade probability, with and without the cache.
    Sweep(sweep::SweepArgs),
    /// Print a shell completion script.
    Completions(manual::CompletionsArgs),
    /// Print or write the manual pages.
    Man(manual::ManArgs),
}

impl Command {
    fn purpose(&self) -> Purpose {
        match self {
            // `bazaar cluster` sets up its connections later, because a local cluster may have its own certificates.
            Self::Cluster(_) => Purpose::Files,
            Self::Certs(_) | Self::Tokens(_) | Self::Recover(_) | Self::Config(_) => Purpose::Files,
            Self::Setup(_) | Self::Completions(_) | Self::Man(_) => Purpose::Files,
            Self::Deploy(args) => args.purpose(),
            _ => Purpose::Requests,
        }
    }

    /// The exit codes after which the user needs to see the state of the cluster.
    fn outage_exits(&self) -> &'static [Exit] {
        match self {
            // These say themselves what to do.
            Self::Status(_) | Self::Init(_) => &[],
            Self::Ready(args) if args.is_about_one_process() => &[],
            _ if self.purpose() == Purpose::Files => &[],
            // These report unavailable processes as failed checks.
            Self::Check(_) | Self::Bench(_) | Self::Workload(_) => &[Exit::Unavailable, Exit::Unknown, Exit::Failed],
            _ => &[Exit::Unavailable, Exit::Unknown],
        }
    }

    /// The value of `--data`, if this command controls a local cluster and the flag is set.
    fn data(&self) -> Option<&Path> {
        match self {
            Self::Cluster(args) => args.cluster.data.as_deref(),
            Self::Tour(args) => args.cluster.data.as_deref(),
            Self::Failover(args) => args.cluster.data.as_deref(),
            _ => None,
        }
    }

    /// Whether the command prints a list, which can be CSV.
    fn is_list(&self) -> bool {
        match self {
            Self::Orders(_) | Self::Account { .. } => true,
            Self::Stocks(args) => args.is_list(),
            Self::Basket(args) => args.is_list(),
            Self::Log(args) => args.data.is_none(),
            _ => false,
        }
    }

    /// Whether the command can create orders given only a frontend URL. Such a command must not guess the URL.
    fn trades(&self) -> bool {
        matches!(
            self,
            Self::Buy(_)
                | Self::Sell(_)
                | Self::Trade { .. }
                | Self::Basket(_)
                | Self::Return(_)
                | Self::Workload(_)
                | Self::Bench(_)
                | Self::Sweep(_)
        )
    }
}

impl Cli {
    /// Creates the async runtime that suits the command.
    pub fn runtime(&self) -> io::Result<Runtime> {
        if matches!(self.command, Command::Bench(_) | Command::Workload(_) | Command::Sweep(_)) {
            // These commands need only one thread. With several, their latencies would include cross-thread wakeups.
            Builder::new_current_thread().enable_all().build()
        } else {
            Builder::new_multi_thread().worker_threads(WORKER_THREADS).enable_all().build()
        }
    }
}

/// The complete command tree: with an environment variable for every flag, and the exit codes in the help.
pub fn tree() -> clap::Command {
    const INDENT: &str = "       ";
    let describe = |exit: &Exit| {
        let meaning = wrapped(exit.meaning(), COLUMNS - INDENT.len()).replace('\n', &format!("\n{INDENT}"));
        format!("  {:>3}  {meaning}", exit.code())
    };
    let codes: Vec<String> = Exit::ALL.iter().map(describe).collect();
    let after = format!("{EXAMPLES}\n\nExit codes:\n{}", codes.join("\n"));
    // The empty path denotes the top-level command, which has no subcommand name.
    let tree = arguments::with_variables(Cli::command(), &[]).after_help(after);
    let template = help_template(&tree);
    tree.help_template(template)
}

/// Builds the layout of `bazaar --help`, with the subcommands under the headings in `GROUPS`. Without this layout, clap
/// would list all subcommands under one heading. clap does not wrap a template, so each summary must fit on its line.
fn help_template(tree: &clap::Command) -> String {
    let header = tree.get_styles().get_header();
    let literal = tree.get_styles().get_literal();
    let mut text = String::from("{about}\n\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        text += &format!("\n{header}{heading}:{header:#}\n");
        for command in names.split(' ').filter_map(|name| tree.find_subcommand(name)) {
            let name = command.get_name();
            text += &format!("  {literal}{name:<13}{literal:#}{}\n", command.get_about().unwrap_or_default().ansi());
        }
    }
    text + &format!("\n{header}Global options:{header:#}\n{{options}}{{after-help}}")
}

/// Parses the command line and runs the command.
pub fn main() -> ExitCode {
    let cli: Cli = arguments::parse(|| arguments::with_global_help_once(tree()));
    match cli.runtime().context("cannot start the runtime") {
        Ok(runtime) => runtime.block_on(run_and_explain(cli)),
        Err(error) => report(cli.global.output, Err(error)),
    }
    .into()
}

/// Builds the context and runs the command. If the cluster may have caused a failure, this also says how to get it back.
async fn run_and_explain(Cli { global, command }: Cli) -> Exit {
    let format = global.output;
    let context = match Context::new(global, command.data(), command.purpose()) {
        Ok(context) => context,
        Err(error) => return report(format, Err(error)),
    };
    let outage_exits = command.outage_exits();
    let exit = report(format, run(&context, command).await);
    if outage_exits.contains(&exit) {
        status::explain_outage(&context).await;
    }
    exit
}

/// Prints the command's own error and then any output error. Returns the exit code of the first.
fn report(format: Format, result: Result<()>) -> Exit {
    let errors: Vec<anyhow::Error> = result.err().into_iter().chain(output::failure()).collect();
    errors.iter().for_each(|error| terminal::print_error(format, error));
    errors.first().map_or(Exit::Success, Exit::of)
}

/// Runs the command. If it fails and lacks the credentials of a local cluster that was started with `--secure`, this
/// also prints how to load them.
async fn run(context: &Context, command: Command) -> Result<()> {
    if context.printer.format == Format::Csv && !command.is_list() {
        let lists = "'orders', 'stocks list', 'account', 'basket holds' and the 'log' of a running replica";
        bail!(CliError::new(Exit::Usage, format!("only {lists} print CSV; use --output table or --output json")));
    }
    if command.trades() {
        context.must_name_cluster()?;
    }
    let lacks_tls = command.purpose() == Purpose::Requests
        && context.is_default_url
        && !context.frontend.access().connector().is_on();
    let result = dispatch(context.clone(), command).await;
    // An error that still contains the failed request has not been explained, so it mentions no flags.
    let request = result.as_ref().err().and_then(|error| error.chain().find_map(|cause| cause.downcast_ref()));
    if let Some(flags) = request.and_then(flags_to_check) {
        context.printer.note(flags);
    }
    if result.is_err()
        && lacks_tls
        && let Some(credentials) = local_credentials(context)
    {
        let load = credentials.load_command();
        context.printer.note(&format!("this cluster was started with --secure; load its credentials with: {load}"));
    }
    result
}

/// Calls the function that implements `command`.
async fn dispatch(context: Context, command: Command) -> Result<()> {
    match command {
        Command::Tour(args) => tour::run(&context, args).await,
        Command::Workload(args) => workload::run(&context, args).await,
        Command::Stocks(args) => stocks::run(&context, args).await,
        Command::Query(args) => query::run(&context, args).await,
        Command::Buy(args) => trade::run(&context, Side::Buy, args).await,
        Command::Sell(args) => trade::run(&context, Side::Sell, args).await,
        Command::Trade { side, args } => trade::run(&context, side, args).await,
        Command::Basket(args) => basket::run(&context, args).await,
        Command::Return(args) => trade::return_order(&context, args).await,
        Command::Account { id } => account::run(&context, &id).await,
        Command::Order(args) => orders::show(&context, args).await,
        Command::Orders(args) => orders::run(&context, args).await,
        Command::Check(args) => check::run(&context, args).await,
        Command::Status(args) => status::run(&context, args).await,
        Command::Cluster(args) => cluster::run(&context, args).await,
        Command::Config(args) => config::run(&context, args).await,
        Command::Setup(args) => setup::run(&context, &args),
        Command::Deploy(args) => deploy::run(&context, args).await,
        Command::Init(args) => init::run(&context, args).await,
        Command::Ready(args) => ready::run(&context, args).await,
        Command::Members(args) => members::run(&context, args).await,
        Command::Finalize => finalize::run(&context).await,
        Command::Failover(args) => failover::run(&context, args).await,
        Command::Log(args) => log::run(&context, args).await,
        Command::Backup(args) => backup::run(&context, args).await,
        Command::Restore(args) => restore::run(&context, args).await,
        Command::Recover(args) => recover::run(&context, args).await,
        Command::Certs(args) => certs::run(&context, &args),
        Command::Tokens(args) => tokens::run(&context, &args),
        Command::Bench(args) => bench::run(&context, args).await,
        Command::Sweep(args) => sweep::run(&context, args).await,
        Command::Completions(args) => manual::completions(&context, &args, tree()),
        Command::Man(args) => manual::man(&context, &args, tree()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::{Arg, ArgMatches, Command, ValueEnum};
    use clap_complete::Shell;

    use super::{COLUMNS, arguments, manual, tree};

    /// Every command with its path, such as `bazaar members add`.
    fn all() -> Vec<(String, Command)> {
        fn collect(command: &Command, path: &str, into: &mut Vec<(String, Command)>) {
            into.push((path.to_owned(), command.clone()));
            for subcommand in command.get_subcommands() {
                collect(subcommand, &format!("{path} {}", subcommand.get_name()), into);
            }
        }
        let mut found = Vec::new();
        collect(&tree(), "bazaar", &mut found);
        found
    }

    /// The path of the command that a command line selects.
    fn selected(matches: &ArgMatches) -> String {
        let subcommand = matches.subcommand().map(|(name, rest)| selected(rest).replacen("bazaar", name, 1));
        ["bazaar".to_owned()].into_iter().chain(subcommand).collect::<Vec<_>>().join(" ")
    }

    fn flags(command: &Command) -> impl Iterator<Item = &Arg> {
        command.get_arguments().filter(|arg| !arg.is_positional())
    }

    #[test]
    fn every_flag_has_its_own_environment_variable_that_no_server_reads() {
        let mut seen = BTreeSet::new();
        for (path, command) in all() {
            for flag in flags(&command) {
                let name = flag.get_env().and_then(|name| name.to_str());
                let name = name.unwrap_or_else(|| panic!("'{path}' has a flag without a variable: {}", flag.get_id()));
                assert!(seen.insert(name.to_owned()), "{name} is the variable of two flags");
                let servers = ["BAZAAR_FRONTEND_", "BAZAAR_CATALOG_", "BAZAAR_ORDER_"];
                assert!(!servers.iter().any(|prefix| name.starts_with(prefix)), "{name} configures a server");
                assert!(
                    !["BAZAAR_LOG_FORMAT", "BAZAAR_CLUSTER", "BAZAAR_PROCESS", "BAZAAR_CHECKOUT"].contains(&name),
                    "{name} is in use"
                );
            }
        }
        for expected in ["BAZAAR_URL", "BAZAAR_CONFIG", "BAZAAR_OUTPUT", "BAZAAR_WORKLOAD_REQUESTS"] {
            assert!(seen.contains(expected), "{expected}");
        }
    }

    #[test]
    fn the_help_lists_one_spelling_of_every_command_in_one_group() {
        let help = tree().render_help().to_string();
        let listed: Vec<&str> = help.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).collect();
        for command in tree().get_subcommands() {
            let expected = usize::from(!["trade", "deploy"].contains(&command.get_name()));
            assert_eq!(
                listed.iter().filter(|name| **name == command.get_name()).count(),
                expected,
                "{command}: {help}"
            );
            assert_eq!(command.get_visible_aliases().count(), 0, "{command}");
            assert_eq!(help.contains(&format!(" {}\n", command.get_about().unwrap())), expected == 1, "{command}");
        }
    }

    #[test]
    fn the_help_of_a_subcommand_keeps_its_examples_but_lists_no_global_option() {
        let mut shown = manual::built(arguments::with_global_help_once(tree()));
        let globals = Vec::from_iter(shown.get_arguments().filter(|arg| arg.is_global_set()).cloned());
        let sell = shown.find_subcommand_mut("sell").unwrap();
        assert!(globals.iter().all(|global| flags(sell).any(|it| it.get_id() == global.get_id() && it.is_hide_set())));
        let help = sell.render_help().to_string();
        assert!(help.contains("--help'.\n\nExamples:\n  bazaar sell GameStart 3\n"), "{help}");
    }

    #[test]
    fn all_help_fits_80_columns() {
        let mut too_wide = Vec::new();
        let mut pending = vec![manual::built(tree())];
        while let Some(mut command) = pending.pop() {
            pending.extend(command.get_subcommands().cloned());
            for help in [command.render_help().to_string(), command.render_long_help().to_string()] {
                for line in help.lines().filter(|line| line.chars().count() > COLUMNS) {
                    too_wide.push(format!("{}: {line}", command.get_bin_name().unwrap_or("bazaar")));
                }
            }
        }
        assert!(too_wide.is_empty(), "help lines over {COLUMNS} columns:\n{}", too_wide.join("\n"));
    }

    #[test]
    fn every_command_and_every_argument_has_help() {
        for (path, command) in all() {
            assert!(command.get_about().is_some(), "'{path}' has no summary");
            for arg in command.get_arguments() {
                let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
                assert!(help.len() > 10, "'{path}': {} has too little help: '{help}'", arg.get_id());
            }
        }
    }

    #[test]
    fn every_command_ends_its_help_with_examples_that_parse() {
        for (path, command) in all() {
            let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            let lines = text.lines().filter_map(|line| line.strip_prefix("  bazaar "));
            // Two spaces separate an example from its description.
            let examples: Vec<&str> = lines.map(|line| line.split("  ").next().unwrap_or_default()).collect();
            assert!(text.contains("Examples:\n") && !examples.is_empty(), "'{path}' has no examples");
            for example in examples {
                let shown = format!("bazaar {example}");
                let words = shown.split_whitespace().map(|word| word.trim_matches('\''));
                let matches = tree().try_get_matches_from(words);
                let matches = matches.unwrap_or_else(|error| panic!("'{shown}': {error}"));
                assert!(selected(&matches).starts_with(&path), "'{shown}' is not an example of '{path}'");
            }
        }
    }

    #[test]
    fn every_command_has_a_page_with_a_synopsis_and_examples() {
        let directory = tempfile::tempdir().unwrap();
        let names = manual::write_pages(&manual::built(tree()), directory.path()).unwrap();
        let is_hidden = |path: &str| path == "bazaar trade" || path.starts_with("bazaar deploy");
        assert_eq!(names.len(), all().iter().filter(|(path, _)| !is_hidden(path)).count());
        assert!(names.iter().any(|name| name == "bazaar-members-add.1"), "{names:?}");
        for name in names {
            let text = std::fs::read_to_string(directory.path().join(&name)).unwrap();
            assert!(text.contains(".SH SYNOPSIS") && text.contains("Examples:"), "{name}: {text}");
        }
    }

    #[test]
    fn every_shell_completes_every_command() {
        for shell in Shell::value_variants() {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut tree(), "bazaar", &mut script);
            let script = String::from_utf8(script).unwrap();
            for subcommand in tree().get_subcommands() {
                assert!(script.contains(subcommand.get_name()), "{shell} lacks {}", subcommand.get_name());
            }
        }
    }
}
