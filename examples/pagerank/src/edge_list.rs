//! Edge lists as SNAP publishes them, or as CSV: the numbers of two pages in each line.

use std::io;
use std::path::Path;

use rdd::{Context, ReadOptions};

use crate::graph::Links;

/// The column names that graph tools write.
const HEADERS: [[&str; 2]; 4] = [
    ["source", "target"],
    ["src", "dst"],
    ["from", "to"],
    ["FromNodeId", "ToNodeId"],
];

/// All pages with their links. A link that is listed twice counts once.
pub(crate) fn read(context: &Context, path: &Path) -> io::Result<Links> {
    let edges = context.parse_lines(path, &ReadOptions::default().partitions(4), parse)?;
    // A page that is only linked to needs a rank too.
    let pages = edges.flat_map(|(from, to)| [(from, Some(to)), (to, None)]);
    let links = pages.group_by_key(4).map_values(|targets| {
        let mut targets: Vec<_> = targets.into_iter().flatten().collect();
        targets.sort_unstable();
        targets.dedup();
        targets
    });
    Ok(links.cache().set_name("links"))
}

fn parse(line: &str) -> Result<Option<(u64, u64)>, String> {
    let data = line.split(['#', '%']).next().unwrap_or("");
    let cells = data.split(|c: char| c.is_whitespace() || ",;|\"".contains(c));
    let mut cells = cells.filter(|cell| !cell.is_empty());
    match [cells.next(), cells.next(), cells.next()] {
        [None, ..] => return Ok(None),
        [Some(from), Some(to), None] => {
            if let (Ok(from), Ok(to)) = (from.parse(), to.parse()) {
                return Ok(Some((from, to)));
            } else if HEADERS
                .iter()
                .any(|[a, b]| a.eq_ignore_ascii_case(from) && b.eq_ignore_ascii_case(to))
            {
                return Ok(None);
            }
        }
        _ => {}
    }
    Err(format!(
        "\"{line:.60}\" is not two page numbers: correct it, or start it with #"
    ))
}
