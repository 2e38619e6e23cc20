//! Chooses the stocks that an experiment uses.
//!
//! Orders are permanent, and a trade takes units that a customer may want. So an experiment adds temporary stocks and
//! removes them afterwards, or it asks before it trades the user's stocks. If it cannot ask, it trades only the sample
//! stocks that we ship.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_protocol::{Address, Attempt, ErrorKind, api::StockView, samples::SAMPLE_STOCKS};
use bazaar_shop::{Cents, Listing, ListingChange, Sellers, StockName};
use clap::Args;
use futures::{FutureExt, future::join_all};
use stock_bazaar::{
    Reply, new_key,
    retry::{Attempted, retrying},
    types::StockChange,
};
use tokio::time::timeout;

use crate::{
    api::{
        admin::{Replica, change_stock, must_be_permitted},
        frontend::{Frontend, explained},
    },
    context::Context,
    output::{
        counted,
        exit::{CliError, Exit, Failure},
        hint,
        terminal::{self, Signals, print_note},
    },
};

/// The name prefix of temporary stocks. A random hex suffix keeps concurrent experiments from colliding.
const PREFIX: &str = "demo-";
const RANDOM_DIGITS: usize = 6;
/// The initial quantity of a temporary stock. Experiments buy about as much as they sell, so the stock does not run
/// out.
const QUANTITY: u64 = 1_000_000_000;
/// How long to retry adding or removing a stock. This is long enough to outlast a normal failover.
const RETRY_BUDGET: Duration = Duration::from_secs(3);
/// How long the cleanup may take. If an outage has ended the experiment, the user has already waited for one timeout.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Args)]
#[group(multiple = false)]
pub struct StockArgs {
    /// Use these existing stocks, without asking. Orders are permanent.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    stock: Vec<StockName>,
    /// Use all existing stocks, without asking. Those that restrict sellers or accounts are not traded.
    #[arg(long)]
    all_stocks: bool,
    /// Use temporary stocks for this run, or fail if they cannot be added. Needs the same access as 'bazaar stocks
    /// add'.
    #[arg(long)]
    own_stocks: bool,
}

/// Which stocks an experiment uses if the user passes none of the flags in [`StockArgs`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Policy {
    /// The experiment adds one temporary stock, or fails.
    Own,
    /// The experiment adds ten temporary stocks. If it lacks access, for example because it knows only a frontend URL,
    /// it asks whether it may trade the existing stocks.
    OwnOrAsk,
    /// The experiment asks whether it may trade the existing stocks.
    Ask,
    /// The experiment does not trade, so it uses the existing stocks without asking.
    ReadOnly,
}

impl Policy {
    /// Whether an experiment with this policy can use the stock. Experiments buy and sell without an account, so they
    /// cannot trade a stock that restricts sellers or accounts. If nobody may sell, they would even buy every unit.
    fn can_use(self, stock: &StockView) -> bool {
        self == Self::ReadOnly || (stock.sellers == Sellers::Anyone && stock.max_per_account.is_none())
    }
}

/// What an experiment needs to choose its stocks.
pub(super) struct Needs<'a> {
    pub policy: Policy,
    /// Another frontend that the experiment uses. Stocks are added only if it belongs to the same cluster.
    pub second_frontend: Option<&'a Frontend>,
    /// How long to retry the first request, which lists the existing stocks.
    pub wait: Duration,
}

impl From<Policy> for Needs<'_> {
    fn from(policy: Policy) -> Self {
        Self { policy, second_frontend: None, wait: Duration::ZERO }
    }
}

impl StockArgs {
    /// Chooses at least one stock, and calls `experiment` with the chosen stocks. Stocks that were added for this run
    /// are removed when `experiment` returns. So `experiment` must handle Ctrl-C and other signals by returning.
    pub(super) async fn run<T>(
        &self,
        context: &Context,
        Needs { policy, second_frontend, wait }: Needs<'_>,
        experiment: impl AsyncFnOnce(Vec<StockName>) -> Result<T>,
    ) -> Result<T> {
        let frontend = &context.frontend;
        let listed = context.wait_for(frontend.retry_for(wait).get_stocks()).await;
        let listed = listed.map_err(|failure| explained(frontend, &failure))?.data;
        if policy != Policy::ReadOnly {
            frontend.must_permit_trades().await?;
        }
        if !self.stock.is_empty() {
            self.check_named_stocks(&listed, policy)?;
            return experiment(self.stock.clone()).await;
        }
        if let Some(own) = self.add_own_stocks(context, policy, second_frontend).await? {
            let result = experiment(own.names.clone()).await;
            own.remove().await;
            return result;
        }
        let mut existing = usable_stocks(listed, policy)?;
        if !self.all_stocks && policy != Policy::ReadOnly {
            existing = with_consent(context, existing).await?;
        }
        experiment(existing).await
    }

    /// Fails if a stock passed to `--stock` is not among the `listed` ones, or cannot be used.
    fn check_named_stocks(&self, listed: &[StockView], policy: Policy) -> Result<()> {
        let find = |name: &StockName| listed.iter().find(|stock| stock.name == *name);
        if let Some(name) = self.stock.iter().find(|name| find(name).is_none()) {
            bail!(CliError::new(
                Exit::Refused,
                format!("stock {name} not found; list all with {}", hint::quoted("stocks"))
            ));
        }
        if let Some(stock) = self.stock.iter().filter_map(find).find(|stock| !policy.can_use(stock)) {
            let message = format!("cannot trade {}: it restricts sellers or accounts; use --own-stocks", stock.name);
            bail!(CliError::new(Exit::Refused, message));
        }
        Ok(())
    }

    /// Adds stocks for this run, if the flags or the policy ask for that. Returns `None` if the experiment should use
    /// the existing stocks instead.
    async fn add_own_stocks<'a>(
        &self,
        context: &'a Context,
        policy: Policy,
        second_frontend: Option<&Frontend>,
    ) -> Result<Option<OwnStocks<'a>>> {
        let is_default = !self.all_stocks && matches!(policy, Policy::Own | Policy::OwnOrAsk);
        if !self.own_stocks && !is_default {
            return Ok(None);
        }
        let count = if policy == Policy::Own { 1 } else { 10 };
        let is_required = self.own_stocks || policy == Policy::Own;
        match context
            .printer
            .wait_for("the temporary stocks to be added", OwnStocks::add(context, second_frontend, count))
            .await
        {
            Ok(own) => Ok(Some(own)),
            Err(error) if Exit::of(&error) == Exit::Interrupted => Err(error),
            // A short outage must not make an experiment trade the user's stocks.
            Err(error) if is_required || is_outage(&error) => {
                let next = if is_outage(&error) {
                    format!("see {}", hint::quoted("status"))
                } else {
                    "a token needs the admin and trade scopes".into()
                };
                let message = format!("cannot add a stock for this experiment: {error:#}; {next}; or use --stock NAME");
                bail!(CliError::new(Exit::of(&error), message));
            }
            Err(error) => {
                print_note(&format!("using the existing stocks, because none can be added: {error:#}"));
                Ok(None)
            }
        }
    }
}

/// The names of the `listed` stocks that an experiment can use. Fails if there are none.
fn usable_stocks(mut listed: Vec<StockView>, policy: Policy) -> Result<Vec<StockName>> {
    // Skip other experiments' temporary stocks, which may be removed during this run.
    listed.retain(|stock| !is_own_stock(&stock.name));
    ensure!(!listed.is_empty(), "there are no stocks; add one with {}", hint::quoted("stocks add"));
    listed.retain(|stock| policy.can_use(stock));
    ensure!(!listed.is_empty(), "all stocks restrict sellers or accounts; use --own-stocks");
    Ok(listed.iter().map(|stock| stock.name).collect())
}

/// Whether a name looks like that of a temporary stock, such as `demo-3fa91c`.
fn is_own_stock(name: &StockName) -> bool {
    let digits = name.as_str().strip_prefix(PREFIX).unwrap_or_default();
    digits.len() == RANDOM_DIGITS && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// Whether an attempt to add a stock failed because the service had a problem. A missing permission or a missing
/// configuration file is not an outage.
fn is_outage(error: &anyhow::Error) -> bool {
    let is_denied =
        |failure: &Failure| matches!(failure.kind(), Some(ErrorKind::Unauthenticated | ErrorKind::Forbidden));
    // Only a failed request (a `Failure`) can be an outage. Other errors, such as a missing file, are local.
    error.downcast_ref().is_some_and(|failure| !is_denied(failure))
}

/// Returns those of the existing `stocks` that the experiment may trade without a flag: all if the user agrees on a
/// terminal, and elsewhere only the sample stocks. Fails if that leaves none.
async fn with_consent(context: &Context, mut stocks: Vec<StockName>) -> Result<Vec<StockName>> {
    let url = context.frontend.url();
    let existing = counted(stocks.len() as u64, "stock");
    let choices = "add --own-stocks for temporary stocks, or --stock NAME or --all-stocks to trade yours";
    if terminal::is_interactive() {
        let question =
            format!("This command buys and sells the {existing} at {url}, and orders are permanent. Continue?");
        ensure!(
            terminal::confirm(&question).await?,
            CliError::new(Exit::Usage, format!("nothing was traded; {choices}"))
        );
        return Ok(stocks);
    }
    stocks.retain(|name| SAMPLE_STOCKS.contains(&name.as_str()));
    let refusal = format!("nothing was traded, because {url} has none of the sample stocks; {choices}");
    ensure!(!stocks.is_empty(), CliError::new(Exit::Usage, refusal));
    print_note(&format!("trading only the {}; {choices}", counted(stocks.len() as u64, "sample stock")));
    Ok(stocks)
}

/// An experiment's temporary stocks. The experiment must call [`Self::remove`] when it ends.
struct OwnStocks<'a> {
    context: &'a Context,
    catalog: Address,
    names: Vec<StockName>,
}

impl<'a> OwnStocks<'a> {
    /// Adds `count` stocks. If one of them cannot be added, removes the others and fails.
    async fn add(context: &'a Context, second_frontend: Option<&Frontend>, count: usize) -> Result<Self> {
        let config = context.cluster()?;
        // The catalog's address comes from the configuration, but the frontends' URLs may belong to another cluster.
        // The stocks would then be added to a cluster that the user did not mean, so compare the cluster ids first.
        let replicas = Replica::all(&config, context.frontend.caller());
        let healths = join_all(replicas.iter().map(Replica::health)).await;
        must_be_permitted(&healths)?;
        for frontend in [&context.frontend].into_iter().chain(second_frontend) {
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

    /// Adds `count` stocks sequentially and records their names for cleanup. Fails on the first error or signal.
    async fn list(&mut self, count: usize) -> Result<()> {
        let mut signals = Signals::handle()?;
        for _ in 0..count {
            let number = rand::random_range(0..1_u32 << (4 * RANDOM_DIGITS));
            let name = StockName::new(&format!("{PREFIX}{number:0RANDOM_DIGITS$x}"))?;
            let change = ListingChange::list(Cents::new(100)?, QUANTITY);
            let result = self.change(name, change).await.result;
            // A request with an unknown outcome may have added the stock, so that stock must be removed too.
            if result.is_ok() || result.as_ref().is_err_and(|failure| failure.leaves_trade_unknown(Attempt::First)) {
                self.names.push(name);
            }
            result.with_context(|| format!("catalog at {}", self.catalog))?;
            // Check for signals only between requests. If a signal cancelled a request in flight, the removal could
            // overtake it and leak the stock.
            ensure!(signals.next().now_or_never().is_none(), CliError::new(Exit::Interrupted, "interrupted"));
        }
        Ok(())
    }

    /// Removes all stocks that were added. If a removal fails, this only prints a note, because an error would hide the
    /// result of the experiment.
    async fn remove(self) {
        let remove = async |name: &StockName| {
            let removal = timeout(REMOVAL_TIMEOUT, self.change(*name, ListingChange::Remove)).await;
            if let Err(failure) = removal.map_or(Err(Failure::Timeout), |removal| removal.result)
                && failure.kind() != Some(ErrorKind::StockNotFound)
            {
                let command = hint::command(format!("stocks remove {name}"));
                print_note(&format!("cannot remove a temporary stock ({failure}); try again with: {command}"));
            }
        };
        self.context
            .printer
            .wait_for("the temporary stocks to be removed", join_all(self.names.iter().map(remove)))
            .await;
    }

    /// Sends a stock change to the catalog, retrying for up to [`RETRY_BUDGET`].
    async fn change(&self, name: StockName, change: ListingChange) -> Attempted<Reply<StockChange>> {
        let listing = Listing::new(new_key(), name, change);
        let caller = self.context.frontend.caller();
        let catalog = caller.url(&self.catalog, "");
        retrying(RETRY_BUDGET, || change_stock(caller, &catalog, &listing, None)).await
    }
}
