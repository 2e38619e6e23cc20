//! The results of a run, printed as a table and written as JSON.

use std::{fs, path::Path};

use anyhow::{Context, Result};
use bazaar_cli::output::chart::{Chart, Series, svg_file};
use serde::Serialize;

use crate::{
    measure::{load_result::LoadResult, machine::Machine, repeat::Timing},
    report::{
        point::Point,
        progress::{report, report_point},
    },
};

#[derive(Debug, Clone, Serialize)]
pub struct Document {
    pub machine: Machine,
    pub timing: Timing,
    pub notes: Vec<String>,
    pub points: Vec<Point>,
    /// Errors that ended the measurement of a row.
    pub failures: Vec<String>,
}

impl Document {
    pub fn new(timing: Timing) -> Result<Self> {
        Ok(Self { machine: Machine::detect()?, timing, notes: Vec::new(), points: Vec::new(), failures: Vec::new() })
    }

    pub fn add(&mut self, point: Point) {
        report_point(&point);
        self.points.push(point);
    }

    pub fn note_failure(&mut self, row: &str, result: Result<()>) {
        if let Err(error) = result {
            self.failures.push(format!("{row}: {error:#}"));
        }
    }

    /// Writes the JSON to `file`, and the chart of a sustained load to `long.svg` beside it.
    pub fn write(&self, file: &Path) -> Result<()> {
        replace(file, serde_json::to_string_pretty(self)? + "\n")?;
        match self.points.iter().find(|point| !point.minutes.is_empty()) {
            Some(point) => replace(&file.with_file_name("long.svg"), chart(point)),
            None => Ok(()),
        }
    }
}

/// Draws the 99th percentile and the throughput of each minute.
fn chart(point: &Point) -> String {
    let chart = |title: &str, unit, figure: fn(&LoadResult) -> f64| {
        let systems = [("bazaar", Some(point)), ("PostgreSQL", point.postgres_over_http.as_deref())];
        let lines = systems.into_iter().filter_map(|(name, point)| {
            Some(Series { name, points: (1..).map(f64::from).zip(point?.minutes.iter().map(figure)).collect() })
        });
        Chart::new(title.into(), "minute", unit, lines.collect())
    };
    let charts = [
        chart("99th percentile of each minute", "milliseconds", |minute| minute.p99_ms),
        chart("Throughput", "requests per second", |minute| minute.rate_per_s),
    ];
    svg_file("Latency and throughput under sustained load", &charts)
}

/// Replaces the file atomically, so that a failure keeps the old one.
fn replace(file: &Path, text: String) -> Result<()> {
    let new = file.with_extension("new");
    let write = || {
        file.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(&new, text)?;
        fs::rename(&new, file)
    };
    write().with_context(|| format!("cannot write {}", file.display()))?;
    report(&format!("written to {}", file.display()));
    Ok(())
}
