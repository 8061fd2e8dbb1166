//! The program that `doc/guide.md` builds and explains.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::Path;
use std::thread;

use chandy_lamport::Directory;
use chandy_lamport::tcp::{Config, Event, Peer};
use serde::{Deserialize, Serialize};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const TEXTS: [&str; 2] = ["to be or not to be", "to see or not to see"];

#[derive(Default, Serialize, Deserialize)]
struct State {
    words_read: usize,
    counts: BTreeMap<String, u64>,
}

impl State {
    fn count(&mut self, word: String) {
        *self.counts.entry(word).or_default() += 1;
    }
}

fn send_words(peer: &mut Peer<State, String>, state: &mut State, index: usize) -> Result<()> {
    for word in TEXTS[index].split(' ').skip(state.words_read) {
        let owner = word.len() % TEXTS.len();
        if owner == index {
            state.count(word.to_owned());
        } else {
            peer.send(owner, &word.to_owned())?;
        }
        state.words_read += 1;
        if state.words_read == 4 {
            peer.start_snapshot(state)?;
        }
    }
    Ok(())
}

fn run(config: &Config, listener: TcpListener, root: &Path, should_crash: bool) -> Result<State> {
    let storage = Directory::open(&root.join(config.index.to_string()))?;
    let (mut peer, restored) = Peer::connect(config, listener, storage)?;
    // Only the run after the crash finds a snapshot.
    assert_eq!(restored.is_some(), !should_crash);
    let mut state = restored.unwrap_or_default();

    send_words(&mut peer, &mut state, config.index)?;
    if !should_crash {
        peer.finish()?;
    }
    loop {
        match peer.receive(&state, Some(config.timeout))? {
            Event::Message { message, .. } => state.count(message),
            Event::Complete(_) if should_crash => return Err("crashed".into()),
            Event::Ended => return Ok(state),
            Event::TimedOut => return Err("the other process is silent".into()),
            _ => {}
        }
    }
}

fn run_both(root: &Path, should_crash: bool) -> Result<Vec<Result<State>>> {
    let mut listeners = Vec::new();
    let mut addresses = Vec::new();
    for _ in TEXTS {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        addresses.push(listener.local_addr()?.to_string());
        listeners.push(listener);
    }
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for (index, listener) in listeners.into_iter().enumerate() {
            let config = Config::new(index, &addresses);
            threads.push(scope.spawn(move || run(&config, listener, root, should_crash)));
        }
        Ok(threads.into_iter().map(|it| it.join().unwrap()).collect())
    })
}

fn main() -> Result<()> {
    let root = tempfile::tempdir()?;
    let crashed = run_both(root.path(), true)?;
    assert!(crashed.iter().all(Result::is_err));

    let mut counts = BTreeMap::new();
    for state in run_both(root.path(), false)? {
        counts.extend(state?.counts);
    }
    let totals = ["to", "be", "or", "not", "see"].map(|word| counts[word]);
    assert_eq!(totals, [4, 2, 2, 2, 2]);
    Ok(())
}

#[test]
fn guide_shows_this_program_and_it_works() {
    let blocks = include_str!("../doc/guide.md").split("```rust\n").skip(1);
    let blocks = blocks.filter_map(|block| block.split("```").next());
    let program = format!("\n\n{}\n#[test]", Vec::from_iter(blocks).join("\n"));
    let is_same = include_str!("count_once.rs").contains(&program);
    assert!(is_same, "change doc/guide.md and this file together");
    main().unwrap();
}
