//! The graph, and the PageRank iterations.

use rdd::{Context, Rdd};

/// Each page with the pages that it links to.
pub(crate) type Links = Rdd<(u64, Vec<u64>)>;
/// A number for each page.
pub(crate) type Ranks = Rdd<(u64, f64)>;

/// Number of pages in the generated graph.
pub(crate) const PAGES: u64 = 100_000;

/// All pages with their links. There are `edges` links; pages with low numbers get many more of
/// them.
pub(crate) fn generated(context: &Context, edges: u64) -> Links {
    let parts = 4;
    let links = context
        .parallelize(0..4u64, parts)
        .with(&edges)
        .flat_map(|edges, p| {
            let mut state = p + 1;
            let links = (edges * p / 4..edges * (p + 1) / 4).map(move |_| {
                (
                    random(&mut state) % PAGES,
                    random(&mut state) % (1 << (random(&mut state) % 17)),
                )
            });
            // Pages without links are included.
            let pages = PAGES * p / 4..PAGES * (p + 1) / 4;
            links.chain(pages.map(|page| (page, NOWHERE)))
        });
    let all = links.group_by_key(parts);
    let all = all.map_values(|mut to| {
        to.retain(|page| *page != NOWHERE);
        to
    });
    all.cache().set_name("links")
}

const NOWHERE: u64 = u64::MAX;

/// The ranks after `iterations` iterations, starting with 1 for each page.
pub(crate) fn ranks(links: &Links, iterations: u32) -> Ranks {
    (0..iterations).fold(links.map_values(|_| 1.0), |ranks, _| round(links, &ranks).1)
}

/// The contributions to each page, and its new rank: a link is followed with probability 0.85.
/// Every page in `links` gets a rank, even if no page links to it.
pub(crate) fn round(links: &Links, ranks: &Ranks) -> (Ranks, Ranks) {
    let given = links.join(ranks, 4).flat_map(|(page, (to, rank))| {
        let share = rank / to.len() as f64;
        let linked = to.into_iter().map(move |page| (page, share));
        linked.chain([(page, 0.0)])
    });
    let sums = given.reduce_by_key(4, |a, b| a + b);
    let ranks = sums.map_values(|sum| 0.85 * sum + 0.15);
    (sums, ranks)
}

fn random(state: &mut u64) -> u64 {
    *state = state
        .wrapping_mul(6_364_136_223_846_793_005)
        .wrapping_add(1_442_695_040_888_963_407);
    (*state >> 33) ^ (*state << 20)
}
