//! Which stocks an experiment trades.
//!
//! Orders are permanent, and a trade takes units that a customer may want. So an experiment adds stocks of its own and
//! removes them afterwards, or it asks before it trades the user's.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_protocol::{Address, ErrorKind};
use bazaar_shop::{Cents, Listing, ListingChange, Sellers, StockName};
use clap::Args;
use futures::{FutureExt, future::join_all};

use crate::{
    api::{
        admin::{ChangeReceipt, Replica, change_stock, must_be_permitted},
        frontend::{Frontend, explained, fresh_key},
        retry::{Attempted, retrying},
    },
    context::Context,
    output::{
        counted,
        exit::{CliError, Exit, Failure},
        terminal::{self, Signals, print_note},
    },
};

/// The start of the names of own stocks. Random digits follow, so that concurrent experiments do not share any.
const PREFIX: &str = "demo-";
const RANDOM_DIGITS: usize = 6;
/// Experiments buy about as much as they sell, so this never runs out.
const QUANTITY: u64 = 1_000_000_000;
/// How long to retry adding or removing a stock. Longer than a failover.
const RETRY_BUDGET: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Args)]
#[group(multiple = false)]
pub struct StockArgs {
    /// Use these existing stocks, without asking. Orders are permanent.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    stock: Vec<StockName>,
    /// Use all existing stocks, without asking. Those that restrict sellers or accounts are not traded.
    #[arg(long)]
    all_stocks: bool,
    /// Add stocks for this run and remove them afterwards, or else fail. Needs the same access as 'bazaar stocks add'.
    #[arg(long)]
    own_stocks: bool,
}

/// What an experiment uses without any of the [`StockArgs`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Policy {
    /// One stock of its own.
    Own,
    /// Ten stocks of its own. If it cannot add them, for example with only a frontend's URL, it asks.
    OwnOrAsk,
    /// The existing stocks, after asking.
    Ask,
    /// The existing stocks, because it does not trade.
    ReadOnly,
}

impl StockArgs {
    /// Runs `experiment` with at least one stock. It must return when a signal arrives, so that its own stocks are
    /// removed. `also` is a second frontend that it uses. `wait` is how long to retry the first request.
    pub(super) async fn run<T>(
        &self,
        context: &Context,
        policy: Policy,
        also: Option<&Frontend>,
        wait: Duration,
        experiment: impl AsyncFnOnce(Vec<StockName>) -> Result<T>,
    ) -> Result<T> {
        let frontend = &context.frontend;
        let listed =
            retrying(wait, || frontend.stocks()).await.result.map_err(|failure| explained(frontend, &failure))?;
        if policy != Policy::ReadOnly {
            frontend.must_permit_trades().await?;
        }
        let mut existing: Vec<StockName> = listed.iter().map(|stock| stock.name).collect();
        if let Some(name) = self.stock.iter().find(|name| !existing.contains(name)) {
            bail!(CliError::new(Exit::Refused, format!("stock {name} not found; list all with 'bazaar stocks'")));
        }
        // Experiments buy and sell without an account. Of a stock that nobody may sell, they would buy every unit.
        let restricted =
            listed.iter().filter(|stock| stock.sellers != Sellers::Anyone || stock.max_per_account.is_some());
        let restricted: BTreeSet<StockName> =
            restricted.filter(|_| policy != Policy::ReadOnly).map(|stock| stock.name).collect();
        if let Some(name) = self.stock.iter().find(|name| restricted.contains(name)) {
            let message = format!("cannot trade {name}: it restricts sellers or accounts; use --own-stocks");
            bail!(CliError::new(Exit::Refused, message));
        }
        if !self.stock.is_empty() {
            return experiment(self.stock.clone()).await;
        }
        if self.own_stocks || (!self.all_stocks && matches!(policy, Policy::Own | Policy::OwnOrAsk)) {
            match OwnStocks::add(context, also, if policy == Policy::Own { 1 } else { 10 }).await {
                Ok(own) => {
                    let result = experiment(own.names.clone()).await;
                    own.remove().await;
                    return result;
                }
                Err(error) if Exit::of(&error) == Exit::Interrupted => return Err(error),
                Err(error) if self.own_stocks || policy == Policy::Own || is_outage(&error) => {
                    let next = if is_outage(&error) {
                        "see 'bazaar status'"
                    } else {
                        "a token needs the scopes admin and trade"
                    };
                    let message =
                        format!("cannot add a stock for this experiment: {error:#}; {next}; or use --stock NAME");
                    bail!(CliError::new(Exit::of(&error), message));
                }
                Err(error) => print_note(&format!("using the existing stocks, because none can be added: {error:#}")),
            }
        }
        // The stocks of a concurrent experiment would disappear during this one.
        existing.retain(|name| !is_own_stock(name));
        ensure!(!existing.is_empty(), "there are no stocks; add one with 'bazaar stocks add'");
        existing.retain(|name| !restricted.contains(name));
        ensure!(!existing.is_empty(), "all stocks restrict sellers or accounts; use --own-stocks");
        if !self.all_stocks && policy != Policy::ReadOnly {
            ask(context, existing.len()).await?;
        }
        experiment(existing).await
    }
}

/// Whether a name looks like one that an experiment has chosen.
fn is_own_stock(name: &StockName) -> bool {
    let digits = name.as_str().strip_prefix(PREFIX).unwrap_or_default();
    digits.len() == RANDOM_DIGITS && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// Whether the catalog failed for another reason than a missing permission. A moment's outage must not send an experiment
/// to the user's stocks.
fn is_outage(error: &anyhow::Error) -> bool {
    let is_denied =
        |failure: &Failure| matches!(failure.kind(), Some(ErrorKind::Unauthenticated | ErrorKind::Forbidden));
    error.downcast_ref().is_some_and(|failure| !is_denied(failure))
}

/// Fails if the user does not agree to trades of the existing stocks.
async fn ask(context: &Context, count: usize) -> Result<()> {
    let stocks = counted(count as u64, "stock");
    let what = format!("buys and sells the {stocks} at {}, and orders are permanent", context.frontend.url());
    let choices = "choose with --own-stocks, --stock or --all-stocks";
    if terminal::is_interactive() {
        let agrees = terminal::confirm(&format!("This command {what}. Continue?")).await?;
        ensure!(agrees, CliError::new(Exit::Usage, format!("nothing was traded; {choices}")));
    } else {
        // Scripts cannot reply, and rely on these commands to run without further flags.
        print_note(&format!("warning: this command {what}; {choices}"));
    }
    Ok(())
}

struct OwnStocks<'a> {
    context: &'a Context,
    catalog: Address,
    names: Vec<StockName>,
}

impl<'a> OwnStocks<'a> {
    /// Adds all stocks or none.
    async fn add(context: &'a Context, also: Option<&Frontend>, count: usize) -> Result<Self> {
        let config = context.cluster()?;
        // The catalog's address comes from the configuration. If a URL belongs to another cluster, the stocks would be
        // added to a cluster that the user did not mean.
        let replicas = Replica::all(&config, context.frontend.caller());
        let healths = join_all(replicas.iter().map(Replica::health)).await;
        must_be_permitted(&healths)?;
        for frontend in [&context.frontend].into_iter().chain(also) {
            let id = frontend.cluster_id().await;
            let is_same = healths.iter().flatten().any(|health| health.cluster_id == id);
            ensure!(is_same, "no replica in --config confirms that {} belongs to its cluster", frontend.url());
        }

        let mut own = Self { context, catalog: config.catalog.service, names: Vec::new() };
        if let Err(error) = own.list(count).await {
            own.remove().await;
            return Err(error);
        }
        Ok(own)
    }

    async fn list(&mut self, count: usize) -> Result<()> {
        let mut signals = Signals::handle()?;
        for _ in 0..count {
            let number = rand::random_range(0..1_u32 << (4 * RANDOM_DIGITS));
            let name = StockName::new(&format!("{PREFIX}{number:0RANDOM_DIGITS$x}"))?;
            let change = ListingChange::list(Cents::new(100)?, QUANTITY);
            let result = self.change(name, change).await.result;
            // A request with an unknown outcome may have added the stock, so it must be removed too.
            if result.as_ref().err().is_none_or(|failure| failure.leaves_trade_unknown(false)) {
                self.names.push(name);
            }
            result.with_context(|| format!("catalog at {}", self.catalog))?;
            // A signal does not cancel the request above, because the removal could then overtake it.
            ensure!(signals.next().now_or_never().is_none(), CliError::new(Exit::Interrupted, "interrupted"));
        }
        Ok(())
    }

    /// A failure is only a note, so that it does not hide the result of the experiment.
    async fn remove(self) {
        let removals = join_all(self.names.iter().map(|name| self.change(*name, ListingChange::Remove))).await;
        for (name, removal) in self.names.iter().zip(removals) {
            if let Err(failure) = removal.result
                && failure.kind() != Some(ErrorKind::StockNotFound)
            {
                print_note(&format!("cannot remove a stock ({failure}); try again with: bazaar stocks remove {name}"));
            }
        }
    }

    async fn change(&self, name: StockName, change: ListingChange) -> Attempted<ChangeReceipt> {
        let listing = Listing::new(fresh_key(), name, change);
        let caller = self.context.frontend.caller();
        let catalog = caller.url(&self.catalog, "");
        retrying(RETRY_BUDGET, || change_stock(caller, &catalog, &listing, None)).await
    }
}
