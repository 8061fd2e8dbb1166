//! A shop's stock on one node of `raft-node`. Its state has a flattened map, and some of its
//! commands were rejected. Each directory has a snapshot, and later entries in the log.

use std::collections::BTreeMap;
use std::fs;
use std::io;

use raft_node::{
    Config, Context, DataDir, GroupId, Node, SnapshotReader, SnapshotWriter, StateMachine, Tcp,
    reject,
};
use serde::{Deserialize, Serialize};

use crate::archive::{Unpacked, unpack, unpack_all};
use crate::raft_nodes::{
    AmongMembers, Members, Service, Start, run_with_repairs, run_without_repairs,
};

const GROUP: GroupId = 7;

const SERVICE: Service<Stock> = Service {
    name: "stock",
    open: |_, _| Ok(Stock::default()),
    configure: |config| config.segment_bytes = 256 << 10,
};

#[test]
fn checkpoint_with_a_flattened_map() {
    assert_reopens(&unpack_all("4f91dac4/stock.tar.xz"));
}

#[test]
fn checkpoint_with_rejections_and_elapsed_time() {
    let data = unpack("d621f630/stock.tar.xz", &["1/"]);
    assert!(refusal(&data, "1").contains("copy"));
    fs::remove_file(data.path("1/log/original")).unwrap();
    let stock = assert_reopens(&data);
    assert!(stock.elapsed_micros > 0, "{stock:?}");
}

/// A node that started there would form a second cluster beside the restored one.
#[test]
fn recovered_directory_starts_no_node() {
    let data = unpack("d621f630/stock.tar.xz", &["recovered/"]);
    fs::remove_file(data.path("recovered/log/original")).unwrap();
    let refusal = refusal(&data, "recovered");
    assert!(refusal.contains("`recover` has used"), "{refusal}");
}

/// Returns the stock as it was found.
fn assert_reopens(data: &Unpacked) -> Stock {
    let mut found = Stock::default();
    run_without_repairs(async {
        let starts = BTreeMap::from([(1, Start::Reopen)]);
        let cluster = SERVICE.start(data.root(), starts).await;
        let group = cluster.nodes[&1].group(GROUP);
        found = group.query(&()).await.unwrap();
        let expected = [("cups", 12), ("jam", 4), ("tea", 31)];
        let expected = expected.map(|(item, count)| (item.to_owned(), count));
        assert_eq!(found.counts, BTreeMap::from(expected));

        let sale = Change {
            item: "jam".into(),
            amount: -1,
        };
        assert_eq!(group.propose(&sale).await.unwrap(), 3);
        let later = group.query(&()).await.unwrap();
        assert!(later.elapsed_micros >= found.elapsed_micros, "{later:?}");
        cluster.shut_down().await;
    });
    found
}

/// Returns why no node starts in `directory`, without the directory's path.
fn refusal(data: &Unpacked, directory: &str) -> String {
    let directory = data.path(directory);
    let mut message = String::new();
    run_with_repairs(async {
        let tcp = Tcp::bind("127.0.0.1:0", None).unwrap();
        let config = Config::new(SERVICE.name, 1, tcp.local_addr().to_string());
        let members = Members::new();
        let transport = AmongMembers { tcp, members };
        let open = SERVICE.opener(directory.clone());
        message = match DataDir::open(&directory) {
            Ok(disk) => {
                let node = Node::reopen(config, disk, transport, open).await;
                node.unwrap_err().to_string()
            }
            Err(error) => error.to_string(),
        };
    });
    message.replace(directory.to_str().unwrap(), "")
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Stock {
    /// The group's elapsed time at the latest change.
    elapsed_micros: u64,
    #[serde(flatten)]
    counts: BTreeMap<String, u64>,
}

#[derive(Serialize, Deserialize)]
struct Change {
    item: String,
    amount: i64,
}

impl StateMachine for Stock {
    type Command = Change;
    type Reply = u64;
    type Query = ();
    type Answer = Self;

    fn apply(&mut self, Change { item, amount }: Change, context: &Context) -> io::Result<u64> {
        let old = self.counts.get(&item).copied().unwrap_or(0);
        let new = old.checked_add_signed(amount);
        let new = new.ok_or_else(|| reject(format!("there is too little {item}")))?;
        self.counts.insert(item, new);
        self.elapsed_micros = context.elapsed.as_micros().try_into().unwrap();
        Ok(new)
    }

    fn query(&self, (): ()) -> io::Result<Self> {
        Ok(self.clone())
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        output.write(self)
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        *self = input.read()?;
        Ok(())
    }

    fn clear(&mut self) -> io::Result<()> {
        *self = Self::default();
        Ok(())
    }
}
