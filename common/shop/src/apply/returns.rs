//! Applies returns of orders and of confirmed baskets (ADR 0019).
//!
//! A return is a new sell order at the price of the original buy. Together, the returns of a buy never exceed it.

use super::{
    Applier, Failure, Store,
    baskets::{Draft, check_owner},
    rows::{self, RETURNED},
};
use crate::{
    IdempotencyKey, Order, Outcome, Quantity, Rejection, Side,
    basket::Basket,
    inventory::Balances,
    operation::{Return, ReturnedLine},
    order::Decision,
};

impl<S: Store> Applier<'_, S> {
    /// The units of order `number` returned so far. Orders are immutable, so this sum has a separate row.
    fn returned(&self, number: u64) -> Result<u64, S::Error> {
        Ok(self.row(&rows::numbered(RETURNED, number))?.unwrap_or(0))
    }

    /// Returns units of one buy. The return becomes a new sell order at the price of that buy.
    pub(super) fn return_order(
        &mut self,
        key: &IdempotencyKey,
        request: &Return,
    ) -> Result<Decision, Failure<S::Error>> {
        let bought = self.order(request.number)?.ok_or(Rejection::OrderNotFound)?;
        check_owner(&request.actor, key, (&bought.key, bought.account.as_ref()), Rejection::OrderNotFound)?;
        let quantity = returnable(&bought, self.returned(bought.number)?, request.quantity)?;
        let before = self.balances(&bought.name, bought.account.as_ref())?.ok_or(Rejection::StockNotFound)?;
        let (after, restock) = before.take_back(quantity, request.restock)?;
        Ok(self.put_return(key, bought, quantity, after, restock)?)
    }

    /// Returns `lines` of a confirmed basket, all or none. Without `lines`, it returns whatever is left of the basket's
    /// buys. Each returned line becomes one sell order.
    pub(super) fn return_basket(
        &mut self,
        key: &IdempotencyKey,
        basket: &Basket,
        lines: Option<&[ReturnedLine]>,
        restock: bool,
    ) -> Result<Decision, Failure<S::Error>> {
        let first_order = basket.first_order.expect("a confirmed basket has orders");
        let wanted: Vec<(usize, Option<Quantity>)> = match lines {
            Some(lines) => lines.iter().map(|line| (line.index, Some(line.quantity))).collect(),
            None => (0..basket.lines.len()).map(|index| (index, None)).collect(),
        };
        let mut draft = Draft::new(basket.account.as_ref());
        let mut returns = Vec::new();
        for (index, quantity) in wanted {
            let bought = if index < basket.lines.len() { self.order(first_order + index as u64)? } else { None };
            let Some(bought) = bought else {
                draft.rejected.push((index, Rejection::OrderNotFound));
                continue;
            };
            match returnable(&bought, self.returned(bought.number)?, quantity) {
                Ok(quantity) => {
                    draft.step(self, index, bought.name, |before| {
                        let (after, restock) = before.take_back(quantity, restock)?;
                        returns.push((bought, quantity, restock));
                        Ok(after)
                    })?;
                }
                // The client asked for whatever is left, so a line with nothing to return is skipped.
                Err(_) if lines.is_none() => {}
                Err(rejection) => draft.rejected.push((index, rejection)),
            }
        }
        let steps = draft.finish::<S::Error>()?;
        if steps.is_empty() {
            return Err(Rejection::ReturnLimit { available: 0 }.into());
        }
        let first = self.state.totals.orders + 1;
        let count = steps.len() as u64;
        let mut total_cents = 0;
        for ((bought, quantity, restock), after) in returns.into_iter().zip(steps) {
            total_cents -= i128::from(bought.price.get()) * i128::from(quantity.get());
            self.put_return(key, bought, quantity, after, restock)?;
        }
        Ok(Decision::Fresh(Outcome::Returned { first, count, total_cents }))
    }

    /// Stores an accepted return of the order `bought`: the balances `after` it, the new sum of returned units, and a
    /// sell order at the original price.
    fn put_return(
        &mut self,
        key: &IdempotencyKey,
        bought: Order,
        quantity: Quantity,
        after: Balances,
        restock: bool,
    ) -> Result<Decision, S::Error> {
        let Order { number, price, account, reference, .. } = bought;
        self.put_balances(after, account.as_ref());
        self.put_row(rows::numbered(RETURNED, number), &(self.returned(number)? + quantity.get()));
        let order = self.next_order(key, &after.stock, Side::Sell, quantity);
        Ok(self.put_order(&Order { price, account, reference, returns: Some(number), restock, ..order }))
    }
}

/// Decides how many units of the order `bought` to return: the `wanted` quantity, or else all that are left. `returned`
/// units were already returned. Rejects a sell, and a quantity above what is left.
fn returnable(bought: &Order, returned: u64, wanted: Option<Quantity>) -> Result<Quantity, Rejection> {
    if bought.side != Side::Buy {
        return Err(Rejection::NotABuy);
    }
    let available = bought.quantity.get() - returned;
    let quantity = wanted.or(Quantity::new(available).ok());
    quantity.filter(|wanted| wanted.get() <= available).ok_or(Rejection::ReturnLimit { available })
}
