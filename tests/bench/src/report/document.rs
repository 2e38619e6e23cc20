//! The results of a run, printed as a table and written as JSON.

use std::{fs, path::Path};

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

    /// Replaces the file atomically, so that a failure keeps the old one.
    pub fn write(&self, file: &Path) -> Result<()> {
        let shown = file.display();
        let new = file.with_extension("new");
        let write = || -> Result<()> {
            if let Some(directory) = file.parent() {
                fs::create_dir_all(directory)?;
            }
            fs::write(&new, serde_json::to_string_pretty(self)? + "\n")?;
            Ok(fs::rename(&new, file)?)
        };
        write().with_context(|| format!("cannot write {shown}"))
    }
}
