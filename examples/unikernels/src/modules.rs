//! Draws the dependency graph of `unikernel`'s modules, which are its cargo features.

use std::collections::BTreeMap;
use std::env;
use std::fmt::Write;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// The dependencies of each module.
type Modules = BTreeMap<String, Vec<String>>;

/// The graph as SVG, with each module above its dependencies.
///
/// # Errors
///
/// When `cargo metadata` does not list the features.
pub fn picture() -> Result<String> {
    let modules = modules()?;
    let mut rows: Vec<Vec<&str>> = Vec::new();
    for name in modules.keys() {
        let row = dependency_depth(&modules, name);
        if rows.len() <= row {
            rows.resize(row + 1, Vec::new());
        }
        rows[row].push(name);
    }
    let widest = rows.iter().map(Vec::len).max().unwrap_or(0);
    let (width, height) = (widest * COLUMN, rows.len() * ROW);
    let mut positions = BTreeMap::new();
    for (row, names) in rows.iter().enumerate() {
        for (column, name) in names.iter().enumerate() {
            // Centre each box in its share of the row. Put a lone box at the right, where no
            // dependency arrows cross it.
            let x = match names.len() {
                1 => width - COLUMN / 2,
                count => (2 * column + 1) * width / (2 * count),
            };
            positions.insert(*name, (x, height - (row + 1) * ROW + (ROW - BOX) / 2));
        }
    }
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" font-family=\"sans-serif\" font-size=\"14\" text-anchor=\"middle\">\n\
         <rect width=\"{width}\" height=\"{height}\" fill=\"white\"/>\n\
         <marker id=\"needs\" viewBox=\"0 0 8 8\" refX=\"8\" refY=\"4\" markerWidth=\"8\" markerHeight=\"8\" orient=\"auto\">\
         <path d=\"M0 0L8 4L0 8\" fill=\"#789\"/></marker>\n"
    );
    for (name, needed) in &modules {
        let (x, y) = positions[name.as_str()];
        for other in needed {
            let (to_x, to_y) = positions[other.as_str()];
            let from_y = y + BOX;
            writeln!(
                svg,
                "<path d=\"M{x} {from_y}L{to_x} {to_y}\" stroke=\"#789\" marker-end=\"url(#needs)\"/>"
            )?;
        }
    }
    for (name, (x, y)) in &positions {
        let (left, middle) = (x - WIDTH / 2, y + BOX / 2 + 5);
        writeln!(
            svg,
            "<rect x=\"{left}\" y=\"{y}\" width=\"{WIDTH}\" height=\"{BOX}\" rx=\"5\" fill=\"#def\" stroke=\"#789\"/>\
             <text x=\"{x}\" y=\"{middle}\">{name}</text>"
        )?;
    }
    Ok(svg + "</svg>\n")
}

/// The length of the longest dependency chain below a module.
fn dependency_depth(modules: &Modules, name: &str) -> usize {
    let below = modules.get(name).into_iter().flatten();
    let below = below.map(|other| dependency_depth(modules, other) + 1);
    below.max().unwrap_or(0)
}

fn modules() -> Result<Modules> {
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../crates/parts/guests/unikernel/Cargo.toml");
    let metadata = Command::new(cargo)
        .args(["metadata", "--no-deps", "--format-version=1", "--offline"])
        .arg("--manifest-path")
        .arg(manifest)
        .output()?;
    ensure!(
        metadata.status.success(),
        "{}",
        String::from_utf8_lossy(&metadata.stderr)
    );
    let metadata: Value = serde_json::from_slice(&metadata.stdout)?;
    let mut packages = metadata["packages"].as_array().into_iter().flatten();
    let package = packages.find(|package| package["name"] == "unikernel");
    let features = package.and_then(|package| package["features"].as_object());
    let features = features.context("cargo metadata lists no features")?;
    let named = features.iter().filter(|(name, _)| *name != "default");
    let modules = named.map(|(name, needed)| {
        let needed = needed
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        // Skips optional dependencies on other crates.
        let needed = needed.filter(|other| features.contains_key(*other));
        (name.clone(), needed.map(str::to_owned).collect())
    });
    Ok(modules.collect())
}

// The dimensions of the diagram's layout, in pixels.
const COLUMN: usize = 130;
const ROW: usize = 70;
const WIDTH: usize = 100;
const BOX: usize = 30;
