//! DPDK's driver returns each frame that `virtio-net` delivers, with all ring features.

use std::collections::VecDeque;
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::process::{Command, Stdio};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use test_support::require;
use vhost_user::Daemon;
use virtio_net::{Cable, NetFeatures, VirtioNet};

/// Enough frames to wrap both rings of 256 descriptors several times.
const FRAMES: usize = 1500;
/// The number of frames that are under way at a time.
const WINDOW: usize = 24;
/// The Ethernet type for local experiments, which tells our frames from testpmd's own.
const ETHER_TYPE: [u8; 2] = [0x88, 0xb5];

/// Sends a new frame for each one that returns, so delivery depends on the transmit queue.
struct Verifier {
    lengths: &'static [usize],
    waiting: VecDeque<Vec<u8>>,
    sent: usize,
    returned: usize,
}

impl Verifier {
    fn frame(&self, number: usize) -> Vec<u8> {
        let payload = (number..).map(|value| u8::try_from(value % 251).unwrap());
        let frame = [0xff; 12].into_iter().chain(ETHER_TYPE).chain(payload);
        frame
            .take(self.lengths[number % self.lengths.len()])
            .collect()
    }
}

impl Cable for Verifier {
    fn send(&mut self, frame: &[u8], _: u64) {
        // testpmd's own first burst only shows that it has started.
        if frame[12..14] == ETHER_TYPE {
            assert!(
                frame == self.frame(self.returned),
                "frame {} differs",
                self.returned
            );
            self.returned += 1;
        }
        while self.sent < FRAMES.min(self.returned + WINDOW) {
            self.waiting.push_back(self.frame(self.sent));
            self.sent += 1;
        }
    }

    fn waiting(&self) -> &VecDeque<Vec<u8>> {
        &self.waiting
    }

    fn forget(&mut self, count: usize) {
        self.waiting.drain(..count);
    }
}

fn exchange_frames(optional: NetFeatures, is_vectorized: bool) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("socket");
    let listener = UnixListener::bind(&path).unwrap();
    let is_mergeable = optional.contains(NetFeatures::MRG_RXBUF);
    let device = format!(
        "net_virtio_user0,path={},queue_size=256,packed_vq=1,in_order=1,mrg_rxbuf=1,vectorized={}",
        path.display(),
        u8::from(is_vectorized)
    );
    let mut testpmd = Command::new("timeout");
    testpmd
        .args([
            "120",
            "dpdk-testpmd",
            "--lcores",
            "0@0,1@0",
            "--no-huge",
            "-m",
            "192",
            "--no-pci",
        ])
        .args([
            "--no-telemetry",
            "--force-max-simd-bitwidth=512",
            "--vdev",
            &device,
            "--",
        ])
        .args([
            "--tx-first",
            "--no-flush-rx",
            "--disable-link-check",
            "--total-num-mbufs=4096",
        ])
        .env("RUNTIME_DIRECTORY", directory.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    if is_mergeable {
        testpmd.args([
            "--max-pkt-len=9000",
            "--enable-scatter",
            "--tx-offloads=0x8000",
        ]);
    }
    let mut testpmd = testpmd.spawn().unwrap();
    let timeout = Timespec {
        tv_sec: 120,
        tv_nsec: 0,
    };
    let ready = poll(
        &mut [PollFd::new(&listener.as_fd(), PollFlags::IN)],
        Some(&timeout),
    );
    assert_eq!(ready, Ok(1), "testpmd connects");

    let verifier = Verifier {
        // A receive buffer holds 2,048 bytes of a frame, so some of these fill their buffers.
        lengths: if is_mergeable {
            &[60, 1514, 2048, 3000, 61, 4108, 8000]
        } else {
            &[60, 1514, 61, 777]
        },
        waiting: VecDeque::new(),
        sent: 0,
        returned: 0,
    };
    let offered = NetFeatures::VERSION_1.with(optional);
    let net = VirtioNet::new([2, 0, 0, 0, 0, 1], offered);
    let mut daemon = Daemon::new(listener.accept().unwrap().0, net, verifier).unwrap();
    while let returned @ ..FRAMES = daemon.with(|_, verifier| verifier.returned) {
        assert!(daemon.step().unwrap(), "only {returned} frames returned");
    }
    // DPDK 22.11 polls, and does not accept `EVENT_IDX`.
    let accepted = daemon
        .with(|net, _| net.features())
        .without(NetFeatures::EVENT_IDX);
    assert_eq!(accepted, offered.without(NetFeatures::EVENT_IDX));
    drop(testpmd.stdin.take());
    daemon.run().unwrap();
    testpmd.wait().unwrap();
}

#[test]
#[ignore = "long test"]
fn long_frames_return_intact_with_every_combination_of_ring_features() {
    require!(program "dpdk-testpmd");
    let features = [
        NetFeatures::RING_PACKED,
        NetFeatures::IN_ORDER,
        NetFeatures::MRG_RXBUF,
        NetFeatures::INDIRECT_DESC,
        NetFeatures::EVENT_IDX,
    ];
    for choice in 0..64 {
        let chosen = (0..)
            .zip(features)
            .filter(|(bit, _)| choice >> bit & 1 == 1);
        let optional = chosen.fold(NetFeatures(0), |all, (_, feature)| all.with(feature));
        let is_vectorized = choice >> features.len() == 1;
        eprintln!("features {:#x}, vectorized: {is_vectorized}", optional.0);
        exchange_frames(optional, is_vectorized);
    }
}
