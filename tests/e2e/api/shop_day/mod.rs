//! Replays a shop's day with scarce stocks while leaders are killed, and checks the result against a model.
//!
//! The day is generated unless `SHOP_DAY` is the absolute path of a CSV file; see docs/internals/reliability.md.

mod day;

use std::{collections::BTreeMap, env, fs};

use anyhow::{Context, Result, bail, ensure};
use bazaar_harness::{Cluster, Name, openapi, wait_until};
use bazaar_shop::feed::UnitChange;
use futures::{StreamExt, stream};
use serde::Deserialize;
use serde_json::{Value, json};

use self::day::{Day, Invoice, Kind};

const CLIENTS: usize = 8;
const KILLS: usize = 4;

/// What the shop knows after sending an invoice.
#[derive(Debug)]
enum Outcome {
    /// Contains the order numbers. A write-off has none.
    Filled(Vec<usize>),
    /// Contains the indexes of the lines with insufficient stock.
    Rejected(Vec<usize>),
}

/// A client that does not borrow the cluster, so that the test can kill replicas during its requests.
struct Shop {
    client: reqwest::Client,
    frontend: String,
    /// For each return, the basket of its earlier sale.
    returnable: BTreeMap<String, Value>,
}

impl Shop {
    /// Retries the request with the same key until the outcome is known.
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
            Kind::Sale => self.sale_during_count(invoice).await,
            Kind::Delivery => self.basket(invoice).await,
            Kind::Return => self.take_back(invoice).await,
            Kind::WriteOff => self.write_off(invoice).await,
        };
        outcome.with_context(|| format!("invoice {}", invoice.id))
    }

    /// One stock is counted before the sale, with nothing missing. The count is submitted after the sale.
    async fn sale_during_count(&self, invoice: &Invoice) -> Result<Outcome> {
        let name = &invoice.lines[0].0;
        let read = self.client.get(format!("{}/stocks", self.frontend)).query(&[("prefix", &name[..]), ("limit", "1")]);
        let stock = wait_until("a lookup succeeds", || async {
            let mut page: Value = read.try_clone()?.send().await.ok()?.error_for_status().ok()?.json().await.ok()?;
            Some(page["data"][0].take())
        });
        let stock = stock.await?;
        let outcome = self.basket(invoice).await?;
        let since = json!({"version": stock["version"], "on_hand": stock["on_hand"]});
        let count = json!({"action": "set", "name": name, "on_hand": stock["on_hand"], "since": since});
        let response =
            self.post(format!("{}/admin/stocks", self.frontend), &format!("{}-count", invoice.id), Some(count)).await?;
        ensure!(response["data"].is_object() || response["error"]["kind"] == "stock_changed", "{response}");
        Ok(outcome)
    }

    /// About half of the sales are held first at the listed prices, then changed to the real ones, and confirmed.
    async fn basket(&self, invoice: &Invoice) -> Result<Outcome> {
        let Invoice { id, kind, account, lines, prices } = invoice;
        let (side, sign) = kind.effect();
        let is_held = *kind == Kind::Sale && lines.len() % 2 == 0;
        let listed = Value::from_iter(
            lines.iter().map(|(name, quantity)| json!({"name": name, "type": side, "quantity": quantity})),
        );
        let mut priced = listed.clone();
        prices.iter().enumerate().for_each(|(index, price)| priced[index]["price"] = json!(price));
        let mut body = json!({"lines": priced, "reference": id});
        if is_held {
            body = json!({"lines": listed, "reference": id, "hold_seconds": 600});
        }
        if let Some(account) = account {
            body["account"] = json!(account);
        }
        let mut response = self.post(format!("{}/baskets", self.frontend), id, Some(body)).await?;
        if response["data"]["state"] == "held" {
            let url = format!("{}/baskets/{}", self.frontend, response["data"]["id"]);
            let change = json!({"lines": priced, "hold_seconds": 3_600});
            response = self.post(format!("{url}/change"), &format!("{id}-changed"), Some(change)).await?;
            ensure!(response["data"]["state"] == "held", "{response}");
            let paid = json!({"version": response["data"]["version"]});
            response = self.post(format!("{url}/confirm"), &format!("{id}-paid"), Some(paid)).await?;
            // A write-off consumed held units.
            if response["data"].is_null() {
                self.post(format!("{url}/cancel"), &format!("{id}-refunded"), None).await?;
            }
        }
        if let Some(lines) = response["error"]["lines"].as_array() {
            ensure!(lines.iter().all(|line| line["kind"] == "insufficient_quantity"), "{response}");
            let indexes = lines.iter().map(|line| line["index"].clone());
            return Ok(Outcome::Rejected(serde_json::from_value(indexes.collect())?));
        }
        let total = (-sign * invoice.total_cents()) as f64 / 100.0;
        ensure!(response["data"]["state"] == "confirmed" && response["data"]["total"] == total, "{response}");
        Ok(Outcome::Filled(serde_json::from_value(response["data"]["orders"].take())?))
    }

    async fn take_back(&self, invoice: &Invoice) -> Result<Outcome> {
        let lines = invoice
            .lines
            .iter()
            .enumerate()
            .map(|(index, (_, quantity))| json!({"index": index, "quantity": quantity}));
        let url = format!("{}/baskets/{}/returns", self.frontend, self.returnable[&invoice.id]);
        let mut response = self.post(url, &invoice.id, Some(json!({"lines": Value::from_iter(lines)}))).await?;
        ensure!(response["data"]["total"] == -invoice.total_cents() as f64 / 100.0, "{response}");
        Ok(Outcome::Filled(serde_json::from_value(response["data"]["orders"].take())?))
    }

    async fn write_off(&self, invoice: &Invoice) -> Result<Outcome> {
        let (name, quantity) = &invoice.lines[0];
        let body = json!({"action": "lower", "name": name, "quantity": quantity});
        let response = self.post(format!("{}/admin/stocks", self.frontend), &invoice.id, Some(body)).await?;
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

/// Sends the invoices from concurrent clients while killing and restarting the leader `kills` times.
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
            // The other clients have requests in flight.
            if index == part.len() / 3 {
                cluster.kill(leader);
            }
        }
        cluster.restart(leader).await?;
    }
    Ok(sent)
}

/// Each filled invoice has one order for each line, and there are no other orders.
async fn check_orders(shop: &Shop, sent: &[(Invoice, Outcome)]) -> Result<()> {
    let mut orders: BTreeMap<usize, Value> = (1..).zip(shop.read_all("/orders", "/data").await?).collect();
    for (Invoice { id, kind, account, lines, prices }, outcome) in sent {
        let (Kind::Sale | Kind::Return | Kind::Delivery, Outcome::Filled(numbers)) = (kind, outcome) else { continue };
        ensure!(numbers.len() == lines.len(), "invoice {id} is half filled: {numbers:?}");
        let is_consecutive = numbers.windows(2).all(|pair| pair[0] + 1 == pair[1]);
        ensure!(is_consecutive, "invoice {id} has gaps: {numbers:?}");
        let (side, _) = kind.effect();
        for (((name, quantity), price), number) in lines.iter().zip(prices).zip(numbers) {
            let order = orders.remove(number).with_context(|| format!("order {number} of invoice {id} is lost"))?;
            let found = json!(["number", "name", "type", "quantity", "price", "account"].map(|field| &order[field]));
            let expected = json!([number, name, side, quantity, price, account]);
            ensure!(found == expected, "invoice {id} has the order {found} instead of {expected}");
        }
    }
    ensure!(orders.is_empty(), "these orders belong to no filled invoice: {orders:?}");
    Ok(())
}

/// Calculates quantities and positions from the invoices. Responses only determine which were rejected.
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
    let mut rebuilt = BTreeMap::<String, [i64; 2]>::new();
    for event in shop.read_all("/events", "/data").await? {
        for UnitChange { name, on_hand, held } in Vec::deserialize(&event["changes"])? {
            let units = rebuilt.entry(name.to_string()).or_default();
            *units = [units[0] + on_hand, units[1] + held];
            ensure!(units[0] >= 0, "{event} sells units that do not exist");
        }
    }
    ensure!(
        rebuilt.iter().map(|(name, units)| (&name[..], *units)).eq(left.iter().map(|(name, left)| (*name, [*left, 0]))),
        "the feed gives other stocks"
    );
    for (account, positions) in &accounts {
        let found = shop.read_all(&format!("/accounts/{account}"), "/data/positions").await?;
        compare(&found, positions).with_context(|| format!("the positions of {account} differ"))?;
    }
    for (invoice, outcome) in sent {
        let Outcome::Rejected(indexes) = outcome else { continue };
        ensure!(!indexes.is_empty(), "the rejection of invoice {} names no line", invoice.id);
        // A hold that fails after a write-off briefly kept units from other buyers.
        let was_held_in_vain = |name: &str| {
            let mut rejected = sent.iter().filter(|(_, outcome)| matches!(outcome, Outcome::Rejected(_)));
            rejected.any(|(other, _)| {
                other.quantity_of(name) > 0 && other.lines.iter().any(|(name, _)| day.stocks[name].has_write_off)
            })
        };
        for (name, _) in indexes.iter().map(|index| &invoice.lines[*index]) {
            // Deliveries are used up and only returns add other units, so the stock had at least this many all day.
            let lowest = left[&name[..]] - day.stocks[name].returned;
            ensure!(
                lowest < invoice.quantity_of(name) || was_held_in_vain(name),
                "invoice {} was rejected, but {name} had enough",
                invoice.id
            );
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
    let mut shop = Shop { client: cluster.client().clone(), frontend, returnable: BTreeMap::new() };

    let mut sent = Vec::new();
    for invoice in day.invoices.iter().filter(|invoice| invoice.kind == Kind::Return) {
        let sale = invoice.earlier_sale();
        let Outcome::Filled(orders) = shop.send(&sale).await? else { bail!("{} was rejected", sale.id) };
        let (_, order) = cluster.get(&format!("{}/orders/{}", shop.frontend, orders[0])).await?;
        shop.returnable.insert(invoice.id.clone(), order["data"]["basket"].clone());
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

    // The longest invoices are nearly always short of something. After restocking, they must be filled too.
    let mut deliveries = Vec::new();
    let mut repeated = Vec::new();
    for (sale, outcome) in &sent {
        if let (Kind::Sale, Outcome::Rejected(_)) = (sale.kind, outcome) {
            let id = format!("for-{}", sale.id);
            deliveries.push(Invoice { id, kind: Kind::Delivery, account: None, ..sale.clone() });
            repeated.push(Invoice { id: format!("again-{}", sale.id), ..sale.clone() });
        }
    }
    for invoices in [deliveries, repeated] {
        for (invoice, outcome) in replay(&mut cluster, &shop, &invoices, 1).await? {
            ensure!(matches!(outcome, Outcome::Filled(_)), "invoice {} was rejected", invoice.id);
            sent.push((invoice, outcome));
        }
    }
    check_orders(&shop, &sent).await?;
    check_quantities(&shop, &day, &sent).await?;
    println!("{}", cluster.check(None).await?);
    Ok(())
}
