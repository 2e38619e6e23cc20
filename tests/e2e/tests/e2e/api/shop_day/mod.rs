//! Replays a shop's day with scarce stocks while leaders are killed, and compares the result with its own calculation.
//!
//! The day is generated, unless `SHOP_DAY` has the absolute path of a CSV file, as described in docs/reliability.md.

mod day;

use std::{collections::BTreeMap, env, fs};

use anyhow::{Context, Result, bail, ensure};
use bazaar_tests::{Cluster, Name, openapi, wait_until};
use futures::{StreamExt, stream};
use serde_json::{Value, json};

use self::day::{Day, Invoice, Kind};

const CLIENTS: usize = 8;
const KILLS: usize = 4;

/// What the shop knows after it has sent an invoice.
#[derive(Debug)]
enum Outcome {
    /// With the numbers of its orders. A write-off has none.
    Filled(Vec<usize>),
    /// With the indexes of the lines that lacked units.
    Rejected(Vec<usize>),
}

/// A client that does not borrow the cluster, so that the test can kill replicas during its requests.
struct Shop {
    client: reqwest::Client,
    frontend: String,
    catalog: String,
    /// For each return, the orders of its earlier sale.
    returnable: BTreeMap<String, Vec<usize>>,
}

impl Shop {
    /// Repeats the request with the same key until it is decided.
    async fn post(&self, url: String, key: &str, body: Option<Value>) -> Result<Value> {
        let decided = wait_until(format!("{key} is decided"), || async {
            let mut request = self.client.post(&url).header("Idempotency-Key", key);
            if let Some(body) = &body {
                request = request.json(body);
            }
            match openapi::send(request).await {
                Ok(response) if matches!(response.status().as_u16(), 503 | 504) => None,
                result => Some(result),
            }
        });
        Ok(decided.await??.json().await?)
    }

    async fn send(&self, invoice: &Invoice) -> Result<Outcome> {
        let outcome = match invoice.kind {
            Kind::Sale | Kind::Delivery => self.basket(invoice).await,
            Kind::Return => self.take_back(invoice).await,
            Kind::WriteOff => self.write_off(invoice).await,
        };
        outcome.with_context(|| format!("invoice {}", invoice.id))
    }

    /// About half of the sales are held first and then confirmed.
    async fn basket(&self, Invoice { id, kind, account, lines }: &Invoice) -> Result<Outcome> {
        let (side, _) = kind.effect();
        let is_held = *kind == Kind::Sale && lines.len() % 2 == 0;
        let lines = lines.iter().map(|(name, quantity)| json!({"name": name, "type": side, "quantity": quantity}));
        let mut body = json!({"lines": Value::from_iter(lines), "reference": id});
        if let Some(account) = account {
            body["account"] = json!(account);
        }
        if is_held {
            body["hold_seconds"] = json!(3_600);
        }
        let mut response = self.post(format!("{}/baskets", self.frontend), id, Some(body)).await?;
        if let Some(lines) = response["error"]["lines"].as_array() {
            ensure!(lines.iter().all(|line| line["kind"] == "insufficient_quantity"), "{response}");
            let indexes = lines.iter().map(|line| line["index"].clone());
            return Ok(Outcome::Rejected(serde_json::from_value(indexes.collect())?));
        }
        if is_held {
            ensure!(response["data"]["state"] == "held", "{response}");
            let url = format!("{}/baskets/{}/confirm", self.frontend, response["data"]["id"]);
            response = self.post(url, &format!("{id}-paid"), None).await?;
        }
        ensure!(response["data"]["state"] == "confirmed", "{response}");
        Ok(Outcome::Filled(serde_json::from_value(response["data"]["orders"].take())?))
    }

    async fn take_back(&self, invoice: &Invoice) -> Result<Outcome> {
        let mut orders = Vec::new();
        for ((_, quantity), bought) in invoice.lines.iter().zip(&self.returnable[&invoice.id]) {
            let url = format!("{}/orders/{bought}/returns", self.frontend);
            let mut response = self.post(url, &format!("return-{bought}"), Some(json!({"quantity": quantity}))).await?;
            ensure!(response["data"]["returns"] == *bought, "{response}");
            orders.push(serde_json::from_value(response["data"]["number"].take())?);
        }
        Ok(Outcome::Filled(orders))
    }

    async fn write_off(&self, invoice: &Invoice) -> Result<Outcome> {
        let (name, quantity) = &invoice.lines[0];
        let body = json!({"action": "lower", "name": name, "quantity": quantity});
        let response = self.post(format!("{}/admin/stocks", self.catalog), &invoice.id, Some(body)).await?;
        if response["error"]["kind"] == "insufficient_quantity" {
            return Ok(Outcome::Rejected(vec![0]));
        }
        ensure!(response["data"].is_object(), "{response}");
        Ok(Outcome::Filled(Vec::new()))
    }

    /// Reads all pages of a list, which is at the JSON pointer `list` in each page.
    async fn read_all(&self, path: &str, list: &str) -> Result<Vec<Value>> {
        let mut all = Vec::new();
        let mut after = None;
        loop {
            let request = self.client.get(format!("{}{path}?limit=500", self.frontend)).query(&[("after", after)]);
            let mut page: Value = request.send().await?.json().await?;
            all.extend_from_slice(page.pointer(list).and_then(Value::as_array).with_context(|| page.to_string())?);
            after = match page["next_after"].take() {
                Value::Null => return Ok(all),
                next => Some(next),
            };
        }
    }
}

/// Sends the invoices from concurrent clients, and kills and restarts the leader `kills` times meanwhile.
async fn replay(
    cluster: &mut Cluster,
    shop: &Shop,
    invoices: &[Invoice],
    kills: usize,
) -> Result<Vec<(Invoice, Outcome)>> {
    let mut sent = Vec::new();
    for part in invoices.chunks(invoices.len().div_ceil(kills)) {
        let leader = Name::Replica(cluster.leader().await?);
        let requests = stream::iter(part).map(|invoice| async { (invoice.clone(), shop.send(invoice).await) });
        let mut responses = requests.buffer_unordered(CLIENTS).enumerate();
        while let Some((index, (invoice, outcome))) = responses.next().await {
            sent.push((invoice, outcome?));
            // The requests of the other clients are in flight at this moment.
            if index == part.len() / 3 {
                cluster.kill(leader);
            }
        }
        cluster.restart(leader).await?;
    }
    Ok(sent)
}

/// Each filled invoice has one order for each line, and there are no other orders.
async fn check_orders(shop: &Shop, day: &Day, sent: &[(Invoice, Outcome)]) -> Result<()> {
    let mut orders: BTreeMap<usize, Value> = (1..).zip(shop.read_all("/orders", "/data").await?).collect();
    for (Invoice { id, kind, account, lines }, outcome) in sent {
        let (Kind::Sale | Kind::Return | Kind::Delivery, Outcome::Filled(numbers)) = (kind, outcome) else { continue };
        ensure!(numbers.len() == lines.len(), "invoice {id} is half filled: {numbers:?}");
        let is_consecutive = numbers.windows(2).all(|pair| pair[0] + 1 == pair[1]);
        ensure!(is_consecutive || *kind == Kind::Return, "invoice {id} has gaps: {numbers:?}");
        let (side, _) = kind.effect();
        for ((name, quantity), number) in lines.iter().zip(numbers) {
            let order = orders.remove(number).with_context(|| format!("order {number} of invoice {id} is lost"))?;
            let found = json!(["number", "name", "type", "quantity", "price", "account"].map(|field| &order[field]));
            let expected = json!([number, name, side, quantity, day.stocks[name].price, account]);
            ensure!(found == expected, "invoice {id} has the order {found} instead of {expected}");
        }
    }
    ensure!(orders.is_empty(), "these orders belong to no filled invoice: {orders:?}");
    Ok(())
}

/// Calculates quantities and positions from the invoices. Of the responses, it uses only whether they were rejections.
async fn check_quantities(shop: &Shop, day: &Day, sent: &[(Invoice, Outcome)]) -> Result<()> {
    let mut left: BTreeMap<&str, i64> = day.stocks.iter().map(|(name, stock)| (&name[..], stock.listed())).collect();
    let mut accounts = BTreeMap::<&str, BTreeMap<&str, i64>>::new();
    for (invoice, outcome) in sent {
        // Accounts with only rejected invoices are checked too: they must own nothing.
        let mut positions = invoice.account.as_deref().map(|account| accounts.entry(account).or_default());
        let Outcome::Filled(_) = outcome else { continue };
        let (_, sign) = invoice.kind.effect();
        for (name, quantity) in &invoice.lines {
            *left.entry(name).or_default() += sign * quantity;
            if let Some(positions) = &mut positions
                && invoice.kind != Kind::WriteOff
            {
                *positions.entry(name).or_default() -= sign * quantity;
            }
        }
    }
    compare(&shop.read_all("/stocks", "/data").await?, &left).context("the stocks differ")?;
    for (account, positions) in &accounts {
        let found = shop.read_all(&format!("/accounts/{account}"), "/data/positions").await?;
        compare(&found, positions).with_context(|| format!("the positions of {account} differ"))?;
    }
    for (invoice, outcome) in sent {
        let Outcome::Rejected(indexes) = outcome else { continue };
        ensure!(!indexes.is_empty(), "the rejection of invoice {} names no line", invoice.id);
        for (name, _) in indexes.iter().map(|index| &invoice.lines[*index]) {
            // Deliveries are used up and only returns add other units, so the stock had at least this many all day.
            let lowest = left[&name[..]] - day.stocks[name].returned;
            ensure!(lowest < invoice.quantity_of(name), "invoice {} was rejected, but {name} had enough", invoice.id);
        }
    }
    let positions: usize = accounts.values().map(BTreeMap::len).sum();
    println!("as calculated: {} stocks, {positions} positions of {} accounts", left.len(), accounts.len());
    Ok(())
}

/// Compares stocks or positions, which come in name order.
fn compare(found: &[Value], expected: &BTreeMap<&str, i64>) -> Result<()> {
    ensure!(found.len() == expected.len(), "expected {}, found {}", expected.len(), found.len());
    for (found, (name, quantity)) in found.iter().zip(expected) {
        let is_equal = found["name"] == *name && found["quantity"] == *quantity && found["held"] == 0;
        ensure!(is_equal, "expected {quantity} of {name}, found {found}");
    }
    Ok(())
}

#[tokio::test]
async fn no_invoice_is_half_filled_while_leaders_are_killed() -> Result<()> {
    let day = Day::parse(&match env::var("SHOP_DAY") {
        Ok(file) => fs::read_to_string(&file).with_context(|| format!("cannot read {file}; use an absolute path"))?,
        Err(_) => day::generate()?,
    })?;
    let mut cluster = Cluster::prepare("")?;
    cluster.write_stocks(day.stocks.iter().map(|(name, stock)| (name, stock.price, stock.listed().unsigned_abs())))?;
    cluster.enable_tls_and_tokens()?;
    cluster.launch_all().await?;
    let frontend = cluster.url();
    let catalog = cluster.url_of(Name::Catalog);
    let mut shop = Shop { client: cluster.client().clone(), frontend, catalog, returnable: BTreeMap::new() };

    let mut sent = Vec::new();
    for invoice in day.invoices.iter().filter(|invoice| invoice.kind == Kind::Return) {
        let sale = invoice.earlier_sale();
        let Outcome::Filled(orders) = shop.send(&sale).await? else { bail!("{} was rejected", sale.id) };
        shop.returnable.insert(invoice.id.clone(), orders.clone());
        sent.push((sale, Outcome::Filled(orders)));
    }
    let earlier_sales = sent.len();

    sent.extend(replay(&mut cluster, &shop, &day.invoices, KILLS).await?);

    for kind in [Kind::Sale, Kind::Return, Kind::WriteOff] {
        let of_kind = sent[earlier_sales..].iter().filter(|(invoice, _)| invoice.kind == kind);
        let (filled, rejected): (Vec<_>, Vec<_>) =
            of_kind.partition(|(_, outcome)| matches!(outcome, Outcome::Filled(_)));
        for (word, invoices) in [("filled", filled), ("rejected", rejected)] {
            let lines = || invoices.iter().map(|(invoice, _)| invoice.lines.len());
            let total = lines().sum::<usize>();
            let longest = lines().max().unwrap_or(0);
            println!("{kind:?}: {} {word}, with {total} lines; the longest has {longest}", invoices.len());
            ensure!(kind != Kind::Sale || total > 0, "no sale was {word}, so this day proves nothing");
        }
    }
    check_quantities(&shop, &day, &sent).await?;

    // The longest invoices nearly always lack something. After a delivery of their lines, they must be filled too.
    let mut deliveries = Vec::new();
    let mut repeated = Vec::new();
    for (sale, outcome) in &sent {
        if let (Kind::Sale, Outcome::Rejected(_)) = (sale.kind, outcome) {
            let id = format!("for-{}", sale.id);
            deliveries.push(Invoice { id, kind: Kind::Delivery, account: None, lines: sale.lines.clone() });
            repeated.push(Invoice { id: format!("again-{}", sale.id), ..sale.clone() });
        }
    }
    for invoices in [deliveries, repeated] {
        for (invoice, outcome) in replay(&mut cluster, &shop, &invoices, 1).await? {
            ensure!(matches!(outcome, Outcome::Filled(_)), "invoice {} was rejected", invoice.id);
            sent.push((invoice, outcome));
        }
    }
    check_orders(&shop, &day, &sent).await?;
    check_quantities(&shop, &day, &sent).await?;
    println!("{}", cluster.check(None).await?);
    Ok(())
}
