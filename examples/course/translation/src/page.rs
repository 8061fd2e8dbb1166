//! The result as an HTML page.

use std::fmt::Write;

use html_escape::encode_double_quoted_attribute as escaped;

use crate::text::Listing;

const HEAD: &str = "<!doctype html>
<meta charset=\"utf-8\">
<title>Translated code</title>
<style>
body { font: 15px sans-serif; margin: 2em; color: #222 }
table { border-collapse: collapse; margin-bottom: 2em }
th { text-align: left }
td, th { border: 1px solid #ccc; padding: 4px 10px; vertical-align: top }
pre { margin: 0; font: 13px monospace }
</style>
<h1>Guest code and what it becomes</h1>
";

pub(crate) fn page(shown: &Listing, with_rare: bool) -> String {
    let mut page = HEAD.to_owned();
    for line in shown.summary.lines() {
        let _ = writeln!(page, "<p>{}</p>", escaped(line));
    }
    for block in &shown.blocks {
        let _ = writeln!(
            page,
            "<h2>{}</h2>\n<table>\n<tr><th>guest</th><th>becomes</th><th>host</th></tr>",
            escaped(&block.title)
        );
        for row in &block.rows {
            let _ = writeln!(
                page,
                "<tr><td><pre>{}</pre></td><td>{}</td><td><pre>{}</pre></td></tr>",
                escaped(&row.guest),
                escaped(&row.how),
                escaped(&row.host(with_rare))
            );
        }
        page += "</table>\n";
    }
    page
}
