//! Command line of `bazaar-catalog`.

use std::{num::NonZeroUsize, path::PathBuf, process::ExitCode, sync::Arc};

use anyhow::{Context, Result};
use bazaar_protocol::{Address, config::stocks_file::parse_stocks};
use bazaar_runtime::{
    CommonArgs, bind, check,
    process::{output, start::main_with},
    security::tls::Identity,
    storage::{anchor, data_dir::DataDir},
    text_file,
};
use clap::Parser;
use tokio_util::sync::CancellationToken;

use crate::startup::{DATA_FORMAT, DATA_KIND, Options};

/// The catalog: price, quantity and trading volume of every stock.
#[derive(Debug, Parser)]
#[command(name = "bazaar-catalog", version, max_term_width = 80)]
struct Args {
    #[command(flatten)]
    common: CommonArgs,
    /// Data directory [default: data/catalog beside the configuration file, or beside its 'config' directory].
    #[arg(long, env = "BAZAAR_CATALOG_DATA", value_name = "DIR")]
    data: Option<PathBuf>,
    /// Listen address, instead of catalog.service in the configuration.
    #[arg(long, env = "BAZAAR_CATALOG_SERVICE", value_name = "ADDRESS")]
    service: Option<Address>,
    /// File with the stocks to list at the first start, instead of catalog.stocks in the configuration.
    #[arg(long, env = "BAZAAR_CATALOG_STOCKS", value_name = "FILE")]
    stocks: Option<PathBuf>,
}

/// Runs `bazaar-catalog` with the process's arguments.
pub fn main() -> ExitCode {
    anchor::leave_after_restart();
    let args: Args = output::arguments();
    let common = args.common.clone();
    main_with(&common, NonZeroUsize::MIN, |shutdown| start(args, shutdown))
}

/// Reads the configuration and the stocks file, and runs the catalog. With `--check`, it only validates them.
async fn start(args: Args, shutdown: CancellationToken) -> Result<()> {
    let config = args.common.load_config()?;
    let file = args.stocks.unwrap_or_else(|| args.common.beside_config(&config.catalog.stocks));
    let stocks =
        parse_stocks(&text_file::read(&file, text_file::STOCKS)?).with_context(|| file.display().to_string())?;
    for listing in &stocks {
        listing.name.check_listable().with_context(|| file.display().to_string())?;
    }
    let service = args.service.unwrap_or_else(|| config.catalog.service.clone());
    let data = args.data.unwrap_or_else(|| args.common.default_data("catalog"));
    if args.common.check {
        DataDir::check(&data, DATA_KIND, DATA_FORMAT)?;
        return check(Identity::Catalog, &config, &[("service", service)]);
    }
    let listener = bind(&service, "the catalog", &config).await?;
    let data = anchor::enter(&data)?;
    crate::run(listener, Arc::new(config), Options { data, stocks }, shutdown).await
}
