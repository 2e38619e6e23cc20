//! The end of a run: stops all faults and checks that the service recovers.

use bazaar_domain::Side;

use crate::{
    clock::{MILLI, Micros, SECOND},
    counters::Counter,
    message::{Process, Reply},
    oracle::{Before, Violation},
    plan::{Action, FRONTENDS, Op, PROCESSES, stocks, trade},
    processes::slot::{Running, Slot},
    world::{Event, Verdict, World},
};

/// Time limit for a leader after the faults.
const LEADER_WITHIN: Micros = 5 * SECOND;
/// Time limit for a trade through each frontend.
const TRADE_WITHIN: Micros = 10 * SECOND;
/// Time limit until replicas and catalog agree.
const AGREE_WITHIN: Micros = 5 * SECOND;
/// Time limit until all holds have ended. In a long run, the clocks of two leaders drift three seconds apart.
const EXPIRED_WITHIN: Micros = 10 * SECOND;
const CHECK_INTERVAL: Micros = 50 * MILLI;

impl World<'_> {
    /// Stops all faults and checks that the service recovers.
    pub(crate) fn end(&mut self) -> Verdict {
        self.heal();
        self.recovers()?;
        if self.plan.catalog_comes_last {
            self.counters.count(Counter::TradedWithoutCatalog);
            self.keep_catalog_down = false;
            self.start(Process::Catalog);
        }
        self.wait_for(self.now + EXPIRED_WITHIN, "a hold is open", |world| world.oracle.have_holds_ended())?;
        self.agrees()?;
        self.frontends_show_the_newest()?;
        self.oracle.refused_trades_did_not_happen(&self.ops, &self.replies)?;
        self.count();
        Ok(())
    }

    /// Waits for a leader, and for a trade through each frontend.
    fn recovers(&mut self) -> Verdict {
        let pauses_end = self.slots.iter().map(|slot| slot.paused_until).max().unwrap_or(0).max(self.now);
        self.wait_for(pauses_end + LEADER_WITHIN, "no replica leads", |world| {
            let is_ready = |slot: &Slot| {
                let now = slot.clock.read(world.now);
                slot.replica().is_some_and(|replica| replica.is_ready(now))
            };
            world.slots.iter().any(is_ready)
        })?;
        let until = pauses_end + TRADE_WITHIN;
        for frontend in 0..FRONTENDS {
            let stock = stocks().next().expect("there are stocks");
            let action = Action::Write(trade(&format!("last-{frontend}"), stock, Side::Sell, 1).into());
            self.done(frontend, &action, until)?;
        }
        Ok(())
    }

    /// Retries an operation until it succeeds.
    fn done(&mut self, frontend: usize, action: &Action, until: Micros) -> Result<Reply, Violation> {
        loop {
            let op = Op { at: self.now, frontend, action: action.clone() };
            let id = self.ops.len();
            self.ops.push(op);
            self.before.push(Before::default());
            self.replies.push(None);
            self.schedule(self.now, Event::Ask(id));
            self.wait_for(until, &format!("frontend {} does not {action}", frontend + 1), |world| {
                world.replies[id].is_some()
            })?;
            match &self.replies[id] {
                Some(Reply::Failed(_)) | None => {}
                Some(reply) => return Ok(reply.clone()),
            }
        }
    }

    fn wait_for(&mut self, until: Micros, otherwise: &str, is_so: impl Fn(&Self) -> bool) -> Verdict {
        while !is_so(self) {
            if self.now >= until {
                let summary = self.summary();
                return Err(Violation(format!("{otherwise} long after all faults ended\n{summary}")));
            }
            self.run_until(self.now + CHECK_INTERVAL)?;
        }
        Ok(())
    }

    /// Waits until all replicas and the catalog have the same state.
    fn agrees(&mut self) -> Verdict {
        self.wait_for(self.now + AGREE_WITHIN, "replicas and catalog differ", |world| {
            let exposed = world.slots[Process::Catalog.index()].catalog().map(|catalog| catalog.exposed());
            let mut applied = world.slots.iter().filter_map(Slot::replica).map(|replica| {
                let state = replica.state();
                (state.last.index, state.totals())
            });
            let first = applied.next();
            applied.all(|other| Some(other) == first) && first.map(|(index, _)| index) == exposed
        })
    }

    /// Checks that every frontend returns the newest version of each stock.
    fn frontends_show_the_newest(&mut self) -> Verdict {
        // A delayed trade may still arrive and be accepted, so newer versions are fine.
        let newest: Vec<_> = stocks().map(|stock| (stock, self.oracle.newest(stock))).collect();
        let until = self.now + TRADE_WITHIN;
        for frontend in 0..FRONTENDS {
            for (stock, version) in &newest {
                let shown = self.done(frontend, &Action::Lookup { stock: *stock }, until)?;
                if !matches!(&shown, Reply::Stock(Some(view)) if view.version >= *version) {
                    return Err(Violation(format!(
                        "after recovery, frontend {} shows {shown:?} for {stock}",
                        frontend + 1
                    )));
                }
            }
        }
        Ok(())
    }

    fn count(&mut self) {
        for reply in &self.replies {
            self.counters.count(match reply {
                Some(Reply::Decided(_)) => Counter::TradeAnswered,
                Some(Reply::Stock(_)) => Counter::LookupAnswered,
                Some(Reply::Read(_)) => Counter::ReadAnswered,
                Some(Reply::Failed(_)) | None => Counter::Unanswered,
            });
        }
        self.oracle.count(&mut self.counters);
        let lapses = self.slots.iter().filter_map(Slot::frontend).map(|frontend| frontend.lapses());
        self.counters.add(Counter::Lapse, lapses.sum());
    }

    /// Describes the state of every process.
    fn summary(&self) -> String {
        let line = |(process, slot): (Process, &Slot)| match &slot.running {
            Ok(Running::Replica(replica)) => format!("{process}: {}", replica.summary()),
            Ok(Running::Catalog(catalog)) => {
                let ready = catalog.is_ready(slot.clock.read(self.now));
                format!("{process}: exposed {}, {}", catalog.exposed(), if ready { "ready" } else { "not ready" })
            }
            Ok(Running::Frontend(_)) => format!("{process}: runs"),
            Err(_) => format!("{process}: dead"),
        };
        PROCESSES.into_iter().zip(&self.slots).map(line).collect::<Vec<_>>().join("\n")
    }
}
