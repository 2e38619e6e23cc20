//! The model checker's CLI, which searches the lease protocol for stale lookups.
//!
//! It runs one named scenario, whose bounds the flags can override. For example, `--scenario one-leader --trades 2`
//! tries every interleaving with one leader and two trades. `--list` shows all scenarios. `lib.rs` introduces the
//! model, and explains how to read the trace of a violation.

use std::process::ExitCode;

use bazaar_model::{
    bounds::Bounds,
    goals::Goal,
    scenarios::{Scenario, all, named},
    search::{Order, Report, search},
    trace::describe_bounds,
};
use bazaar_runtime::process::output::{self, print_line};
use clap::{Parser, ValueEnum};

/// Search the lease protocol for stale lookups, in every interleaving within the bounds.
///
/// The scenario sets the bounds; other options override them.
#[derive(Debug, Parser)]
#[command(name = "bazaar-model", version)]
struct Args {
    /// Scenario that sets the bounds.
    #[arg(long, default_value = "one-leader", value_name = "NAME")]
    scenario: String,
    /// List the scenarios and exit.
    #[arg(long)]
    list: bool,
    /// Number of trades, all of the first stock.
    #[arg(long, value_name = "COUNT")]
    trades: Option<usize>,
    /// Number of replicas that can lead.
    #[arg(long, value_name = "COUNT")]
    leaders: Option<usize>,
    /// Number of elections.
    #[arg(long, value_name = "COUNT")]
    elections: Option<u32>,
    /// Number of catalog crashes.
    #[arg(long, value_name = "COUNT")]
    crashes: Option<u32>,
    /// Number of frontends, at most 3.
    #[arg(long, value_name = "COUNT")]
    frontends: Option<usize>,
    /// Number of stocks, at most 2.
    #[arg(long, value_name = "COUNT")]
    stocks: Option<usize>,
    /// Number of ticks that pass.
    #[arg(long, value_name = "COUNT")]
    ticks: Option<u64>,
    /// Duration of a lease, in ticks.
    #[arg(long, value_name = "TICKS")]
    ttl: Option<u64>,
    /// Safety margin of the granter, in percent.
    #[arg(long, value_name = "PERCENT")]
    margin: Option<u32>,
    /// Number of ticks that one clock misses.
    #[arg(long, value_name = "COUNT")]
    missed_ticks: Option<u32>,
    /// Number of links that close while both ends run.
    #[arg(long, value_name = "COUNT")]
    closed_links: Option<u32>,
    /// Maximum leases, and maximum fetched values, in flight to one frontend.
    #[arg(long, value_name = "COUNT")]
    in_flight: Option<usize>,
    /// Which state to expand next.
    #[arg(long, value_enum, default_value_t = Expand::Nearest)]
    expand: Expand,
    /// Stop after this many states; each takes about 30 bytes, and a queued one about a kilobyte.
    #[arg(long, default_value_t = 50_000_000, value_name = "COUNT")]
    states_max: usize,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Expand {
    /// The state nearest to the start: finds a shortest trace, but needs more memory.
    Nearest,
    /// The newest state: needs less memory.
    Newest,
}

fn main() -> ExitCode {
    output::finish(run(&output::arguments()))
}

fn run(args: &Args) -> ExitCode {
    if args.list {
        for scenario in all() {
            print_line(format_args!("{:<20} {}", scenario.name, scenario.about));
        }
        return ExitCode::SUCCESS;
    }
    let Some(scenario) = named(&args.scenario) else {
        print_line(format_args!("unknown scenario '{}'; --list shows all scenarios", args.scenario));
        return ExitCode::FAILURE;
    };
    let bounds = bounds(args, &scenario);
    print_line(describe_bounds(&bounds));
    let order = match args.expand {
        Expand::Nearest => Order::Breadth,
        Expand::Newest => Order::Depth,
    };
    print_report(&search(&bounds, order, args.states_max))
}

fn bounds(args: &Args, scenario: &Scenario) -> Bounds {
    let mut bounds = scenario.bounds.clone();
    let set = |value: &mut u32, given: Option<u32>| *value = given.unwrap_or(*value);
    set(&mut bounds.elections, args.elections);
    set(&mut bounds.crashes, args.crashes);
    set(&mut bounds.closed_links, args.closed_links);
    set(&mut bounds.missed_ticks, args.missed_ticks);
    set(&mut bounds.margin_percent, args.margin);
    bounds.ticks = args.ticks.unwrap_or(bounds.ticks);
    bounds.ttl_ticks = args.ttl.unwrap_or(bounds.ttl_ticks);
    bounds.stocks = args.stocks.unwrap_or(bounds.stocks).clamp(1, 2);
    bounds.replicas = args.leaders.unwrap_or(bounds.replicas).max(1);
    bounds.frontends = args.frontends.unwrap_or(bounds.frontends).min(3);
    bounds.in_flight = args.in_flight.unwrap_or(bounds.in_flight);
    bounds.trades = args.trades.map_or(bounds.trades, |trades| vec![0; trades]);
    bounds
}

fn print_report(report: &Report) -> ExitCode {
    print_line(format_args!(
        "{} states, {} steps, longest trace {} events, longest queue {} states, {:.1} s",
        report.states,
        report.steps,
        report.depth,
        report.queue_max,
        report.elapsed.as_secs_f64()
    ));
    for goal in Goal::ALL.iter().filter(|goal| report.goals.has(**goal)) {
        print_line(format_args!("  reached:{}", goal.description()));
    }
    match &report.violation {
        Some((violation, trace)) => {
            print_line(format_args!("{trace}\nVIOLATION: {violation}"));
            ExitCode::FAILURE
        }
        None if report.is_complete => {
            print_line("no violation within these bounds");
            ExitCode::SUCCESS
        }
        None => {
            print_line("no violation so far; the search stopped at --states-max");
            ExitCode::SUCCESS
        }
    }
}
