//! The results of a run, printed as a table and written as JSON.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::{Context, Result};
use serde::Serialize;

use crate::{
    measure::{machine::Machine, repeat::Timing},
    report::{point::Point, progress::report_point},
};

#[derive(Debug, Clone, Serialize)]
pub struct Document {
    pub machine: Machine,
    pub timing: Timing,
    pub notes: Vec<String>,
    pub points: Vec<Point>,
    /// Results other than rates, by row.
    pub figures: BTreeMap<String, Vec<Figure>>,
    /// Errors that ended the measurement of a row.
    pub failures: Vec<String>,
}

/// A single measured value.
#[derive(Debug, Clone, Serialize)]
pub struct Figure {
    /// Ends with the unit.
    pub name: String,
    pub value: f64,
    /// The largest value that meets the goal, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub goal_max: Option<f64>,
}

impl Figure {
    /// Rounds the value to two decimals.
    pub fn new(name: impl Into<String>, value: f64) -> Self {
        Self { name: name.into(), value: (value * 100.0).round() / 100.0, goal_max: None }
    }

    pub fn at_most(self, goal: f64) -> Self {
        Self { goal_max: Some(goal), ..self }
    }
}

impl Document {
    pub fn new(timing: Timing) -> Result<Self> {
        Ok(Self {
            machine: Machine::detect()?,
            timing,
            notes: Vec::new(),
            points: Vec::new(),
            figures: BTreeMap::new(),
            failures: Vec::new(),
        })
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

    /// Replaces the file atomically, so that a failure keeps the old one.
    pub fn write(&self, file: &Path) -> Result<()> {
        let shown = file.display();
        let new = file.with_extension("new");
        let write = || -> Result<()> {
            if let Some(folder) = file.parent() {
                fs::create_dir_all(folder)?;
            }
            fs::write(&new, serde_json::to_string_pretty(self)? + "\n")?;
            Ok(fs::rename(&new, file)?)
        };
        write().with_context(|| format!("cannot write {shown}"))
    }
}
