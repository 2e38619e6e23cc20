//! Checks a history and prints the verdict.

use std::{
    fmt,
    time::{Duration, Instant},
};

use crate::{
    check::{Unknown, Verdict, Violation, check},
    history::Operation,
    record::{Op, Recorded, StockHistory},
    search::{Bounds, Limit},
    shop::{self, Shop},
    specification::Specification,
    stock::{Answer, Shown, State, Stock},
};

/// Each list in a report shows only its newest operations.
const OPERATIONS_SHOWN_MAX: usize = 20;

/// The verdict on a history. `S` is the state of its specification.
#[derive(Debug, Clone)]
pub struct Report<S> {
    name: String,
    operations: usize,
    /// Describes each operation, but only after a violation.
    lines: Vec<String>,
    pub verdict: Verdict<S>,
    took: Duration,
}

impl Report<State> {
    pub fn on(history: StockHistory<'_>, bounds: &Bounds) -> Self {
        let lines = history.records.iter().map(ToString::to_string);
        Self::new::<Stock>(history.stock, &history.start, &history.operations, lines, bounds)
    }
}

impl Report<Shop> {
    pub fn on_shop(records: &[shop::Record], bounds: &Bounds) -> Self {
        let operations = shop::operations(records);
        let lines = operations.iter().map(|Operation { input, called, answer }| match answer {
            Some((returned, response)) => {
                format!("{called:>10} .. {returned:>10} us  {:?}: {response:?}", input.request)
            }
            None => format!("{called:>10} .. {:>13}  {:?}: no response", "", input.request),
        });
        Self::new::<Shop>("shop", &Shop::default(), &operations, lines, bounds)
    }
}

impl<S: fmt::Display> Report<S> {
    fn new<T: Specification<State = S>>(
        name: &str,
        start: &S,
        operations: &[Operation<T::Input, T::Output>],
        lines: impl Iterator<Item = String>,
        bounds: &Bounds,
    ) -> Self {
        let begun = Instant::now();
        let verdict = check::<T>(start, operations, bounds);
        let lines = if matches!(verdict, Verdict::Violation(_)) { lines.collect() } else { Vec::new() };
        Self { name: name.into(), operations: operations.len(), lines, verdict, took: begun.elapsed() }
    }

    fn violation(&self, f: &mut fmt::Formatter<'_>, violation: &Violation<S>) -> fmt::Result {
        let Violation { answers, explained, last, in_progress, order, state } = violation;
        writeln!(f)?;
        self.operations(f, &format!("An order that explains the first {explained} answers"), order)?;
        writeln!(f, "  After these, {state}.")?;
        self.operations(f, "In progress at the time of the violation, or never answered", in_progress)?;
        self.operations(
            f,
            &format!("Answer {answers}, which no order explains together with the earlier ones"),
            &[*last],
        )?;
        match violation.is_shortest() {
            true => write!(f, "  All answers before this one can be explained."),
            false => write!(f, "  The violation may be earlier: the answers in between were not checked in time."),
        }
    }

    fn operations(&self, f: &mut fmt::Formatter<'_>, title: &str, operations: &[usize]) -> fmt::Result {
        if operations.is_empty() {
            return Ok(());
        }
        let hidden = operations.len().saturating_sub(OPERATIONS_SHOWN_MAX);
        match hidden {
            0 => writeln!(f, "  {title}:")?,
            _ => writeln!(f, "  {title} ({hidden} older operations not shown):")?,
        }
        operations[hidden..].iter().try_for_each(|operation| writeln!(f, "    {}", self.lines[*operation]))
    }
}

impl<S: fmt::Display> fmt::Display for Report<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = match self.verdict {
            Verdict::Ok => "ok",
            Verdict::Violation(_) => "violation",
            Verdict::Unknown(_) => "unknown",
        };
        let Self { name, operations, .. } = self;
        write!(f, "{name}: {word}, {operations} operations, {:.3} s", self.took.as_secs_f64())?;
        match &self.verdict {
            Verdict::Ok => Ok(()),
            Verdict::Violation(violation) => self.violation(f, violation),
            Verdict::Unknown(Unknown { limit, explained, answers }) => {
                let limit = match limit {
                    Limit::Time => "reached the time limit",
                    Limit::Entries => "reached the entry limit",
                };
                write!(f, "\n  {limit}; explained the first {explained} of {answers} answers")
            }
        }
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the stock has quantity {}, version {}", self.quantity, self.version)
    }
}

impl fmt::Display for Shop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the state is {self:?}")
    }
}

impl fmt::Display for Recorded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>10} .. ", self.call_us)?;
        match self.return_us {
            Some(returned) => write!(f, "{returned:>10} us")?,
            None => write!(f, "{:>10}   ", "")?,
        }
        let op = match self.op {
            Op::Listed => "listed",
            Op::Buy => "buy",
            Op::Sell => "sell",
            Op::Lookup => "lookup",
        };
        write!(f, "  {}: {op}", self.client)?;
        if let Some(quantity) = self.quantity {
            write!(f, " {quantity}")?;
        }
        if let Some(key) = &self.key {
            write!(f, " key {key}")?;
        }
        match &self.answer {
            Some(answer) => write!(f, ": {answer}"),
            None => write!(f, ": no answer"),
        }
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (word, shown) = match self {
            Self::Accepted(shown) => ("accepted", shown),
            Self::Rejected(shown) => ("rejected", shown),
            Self::Shown(shown) => ("shown", shown),
        };
        write!(f, "{word}{shown}")
    }
}

impl fmt::Display for Shown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (word, number) in [("quantity", self.quantity), ("version", self.version)] {
            if let Some(number) = number {
                write!(f, ", {word} {number}")?;
            }
        }
        Ok(())
    }
}
