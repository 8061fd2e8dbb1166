//! Compares virtio with e1000, as the published table does.

use comfy_table::{CellAlignment, Table, presets};

use crate::Point;

/// A row: its name, its value for a point, and the published ratio.
type Row = (&'static str, fn(&Point) -> f64, &'static str);

const ROWS: [Row; 3] = [
    ("Mbit/s", |point| point.mbit_per_second, "22 times"),
    ("exits/s", |point| point.exits_per_second, "1/30"),
    ("interrupts/s", |point| point.interrupts_per_second, "1/14"),
];

/// Each adapter with the delay that is best for its throughput, their ratios, and the reason why
/// these differ from the published ones. `None` if an adapter was not measured.
pub(crate) fn table(points: &[Point]) -> Option<String> {
    let best = |name| {
        let own = points.iter().filter(|point| point.adapter == name);
        own.max_by(|a, b| a.mbit_per_second.total_cmp(&b.mbit_per_second))
    };
    let (e1000, virtio) = (best("e1000")?, best("virtio, EVENT_IDX")?);
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(["", "e1000", "virtio", "here", "published"]);
    for (name, value, published) in ROWS {
        let [before, after] = [e1000, virtio].map(value);
        table.add_row([
            name.to_owned(),
            format!("{before:.0}"),
            format!("{after:.0}"),
            part(after / before),
            published.to_owned(),
        ]);
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    Some(format!(
        "{table}\nThe ratios differ from the published ones because the guest's `dd` and `nc` take most of the \
         time here, and because the size of virtio's batches depends on its delay ({} us).\n\n",
        virtio.delay_us
    ))
}

fn part(ratio: f64) -> String {
    if ratio < 0.5 {
        format!("1/{:.0}", 1.0 / ratio)
    } else {
        format!("{ratio:.1} times")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_adapter_is_compared_at_its_best() {
        let point = |adapter, delay_us, mbit_per_second, exits_per_second| Point {
            adapter,
            delay_us,
            segments: 1,
            bytes: 1448,
            exits_per_segment: 1.0,
            interrupts_per_segment: 1.0,
            mbit_per_second,
            exits_per_second,
            interrupts_per_second: exits_per_second,
            exits: Vec::new(),
        };
        let e1000 = [
            point("e1000", 0, 100.0, 9000.0),
            point("e1000", 9, 50.0, 1.0),
        ];
        assert_eq!(table(&e1000), None);
        let virtio = point("virtio, EVENT_IDX", 9, 250.0, 300.0);
        let text = table(&[&e1000[..], &[virtio]].concat()).unwrap();
        let row = |name| text.lines().find(|line| line.contains(name)).unwrap();
        assert!(row("Mbit/s").contains("2.5 times"), "{text}");
        assert!(row("exits/s").contains("1/30 ┆"), "{text}");
    }
}
