use super::*;
use crate::header::Kind;
use crate::message::{DATA_MAX, Direction, DmaMap, SetIrqs};

fn device() -> Device {
    let region = |index, size, write| RegionInfo {
        index,
        read: true,
        write,
        size,
    };
    let pin = IrqInfo {
        index: 0,
        eventfd: true,
        maskable: true,
        automasked: true,
        count: 1,
    };
    Device {
        regions: vec![region(0, 0x1000, true), region(1, 16, false)],
        irqs: vec![pin],
        resets: false,
    }
}

fn negotiated_server() -> Server<u8> {
    let mut server = Server::new(device());
    let _ = call(&mut server, &Request::Version(Version::ours(1)), &[]).unwrap();
    server
}

type Refused = (SessionError, Option<Vec<u8>>);

fn call(
    server: &mut Server<u8>,
    request: &Request,
    descriptors: &[u8],
) -> Result<Outcome<u8>, Refused> {
    let message = request.encode(1, true);
    let header = Header::decode(*message.first_chunk().unwrap()).unwrap();
    server.handle(&header, &message[Header::LENGTH..], descriptors.to_vec())
}

fn map(address: u64) -> Request {
    Request::DmaMap(DmaMap {
        direction: Direction {
            read: true,
            write: true,
        },
        offset: 0,
        address,
        size: 0x1000,
    })
}

#[test]
fn version_is_negotiated_first_and_once() {
    let mut server = Server::<u8>::new(device());
    let (error, answer) = call(&mut server, &Request::DeviceInfo, &[]).unwrap_err();
    assert_eq!(error, SessionError::Order);
    let header = Header::decode(*answer.unwrap().first_chunk().unwrap()).unwrap();
    let error = Some(errno::EINVAL);
    assert_eq!(header.kind, Kind::Reply { error });
    let version = Request::Version(Version::ours(1));
    let outcome = call(&mut server, &version, &[]).unwrap();
    assert_eq!(outcome.effect, Effect::None);
    let message = server.answer(outcome.answer, Ok(vec![])).unwrap();
    let header = Header::decode(*message.first_chunk().unwrap()).unwrap();
    let reply = Reply::decode(&version, &header, &message[Header::LENGTH..]).unwrap();
    assert_eq!(reply, Reply::Version(Version::ours(16)));
    call(&mut server, &version, &[]).expect_err("once");
    server.disconnect();
    let _ = call(&mut server, &version, &[]).expect("another client");
}

#[test]
fn older_client_version_is_accepted() {
    // The reply must satisfy QEMU, which rejects a minor version above its own and a limit of more
    // than 16 descriptors.
    let mut server = Server::<u8>::new(device());
    let version = Request::Version(Version {
        minor: 0,
        ..Version::ours(8)
    });
    let outcome = call(&mut server, &version, &[]).unwrap();
    let message = server.answer(outcome.answer, Ok(vec![])).unwrap();
    let header = Header::decode(*message.first_chunk().unwrap()).unwrap();
    let Reply::Version(ours) =
        Reply::decode(&version, &header, &message[Header::LENGTH..]).unwrap()
    else {
        panic!("no version")
    };
    assert_eq!((ours.major, ours.minor), (0, 0));
    assert!(ours.capabilities.max_msg_fds <= 16);
}

#[test]
fn set_irqs_without_fd_disables_irq() {
    let irqs = Request::SetIrqs(SetIrqs {
        index: 0,
        start: 0,
        count: 1,
        flags: SetIrqs::EVENTFD | SetIrqs::TRIGGER,
        bools: vec![],
    });
    let mut server = negotiated_server();
    let _ = call(&mut server, &irqs, &[7]).unwrap();
    assert!(server.interrupts_mut().is_enabled(0));
    let _ = call(&mut server, &irqs, &[]).unwrap();
    assert!(!server.interrupts_mut().is_enabled(0));
}

#[test]
fn another_major_version_is_refused() {
    let mut server = Server::new(device());
    let version = Version {
        major: 1,
        ..Version::ours(1)
    };
    let (error, _) = call(&mut server, &Request::Version(version), &[]).unwrap_err();
    assert_eq!(error, SessionError::Version { major: 1, minor: 1 });
    assert_eq!(server.client(), None);
}

#[test]
fn accesses_stay_in_their_regions() {
    let mut server = negotiated_server();
    let mut tried = |region, offset, count, write| {
        let access = Access {
            region,
            offset,
            count,
        };
        let request = if write {
            Request::RegionWrite(access, vec![0; count as usize])
        } else {
            Request::RegionRead(access)
        };
        call(&mut server, &request, &[]).map(|outcome| outcome.effect)
    };
    tried(0, 0xffc, 4, false).unwrap();
    tried(0, 0xffc, 4, true).unwrap();
    tried(0, 0x1000, 0, false).expect("nothing, at the end");
    tried(0, 0xffd, 4, false).unwrap_err();
    tried(0, u64::MAX, 4, false).unwrap_err();
    tried(1, 0, 16, false).unwrap();
    tried(1, 0, 16, true).expect_err("read only");
    tried(2, 0, 1, false).expect_err("no such region");
    tried(u32::MAX, 0, 1, false).unwrap_err();
    let most = u32::try_from(DATA_MAX).unwrap();
    tried(0, 0, most, false).expect_err("more than the region");
    tried(0, 0, most + 1, false).expect_err("more than a message");
}

#[test]
fn dma_map_is_recorded_only_after_caller_reports_success() {
    let mut server = negotiated_server();
    let outcome = call(&mut server, &map(0x1000), &[9]).unwrap();
    let Effect::Map(region, Some(9)) = outcome.effect else {
        panic!("{:?}", outcome.effect);
    };
    assert_eq!(region.address, 0x1000);
    server.answer(outcome.answer, Err(errno::EIO)).unwrap();
    assert_eq!(server.dma().count(), 0);
    let outcome = call(&mut server, &map(0x1000), &[]).unwrap();
    server.answer(outcome.answer, Ok(vec![])).unwrap();
    assert!(server.may_access(0x1000, 0x1000, true));
    call(&mut server, &map(0x1000), &[]).expect_err("mapped");
    let unmap = Request::DmaUnmap {
        all: true,
        address: 0,
        size: 0,
    };
    let outcome = call(&mut server, &unmap, &[]).unwrap();
    assert_eq!(
        outcome.effect,
        Effect::Unmap(vec![DmaRegion {
            offset: 0,
            ..region
        }])
    );
    server.answer(outcome.answer, Ok(vec![])).unwrap();
    assert!(!server.may_access(0x1000, 1, false));
}

#[test]
fn no_reply_flag_is_honoured() {
    let mut server = negotiated_server();
    for (request, right) in [(map(0x1000), true), (Request::Reset, false)] {
        let message = request.encode(1, false);
        let header = Header::decode(*message.first_chunk().unwrap()).unwrap();
        match server.handle(&header, &message[Header::LENGTH..], vec![]) {
            Ok(outcome) => assert!(right && server.answer(outcome.answer, Ok(vec![])).is_none()),
            Err((_, answer)) => assert!(!right && answer.is_none()),
        }
    }
    assert!(server.may_access(0x1000, 1, false), "and is done");
}

#[test]
fn irqs_persist_until_disconnect() {
    let mut server = negotiated_server();
    let irqs = Request::SetIrqs(SetIrqs {
        index: 0,
        start: 0,
        count: 1,
        flags: SetIrqs::EVENTFD | SetIrqs::TRIGGER,
        bools: vec![],
    });
    let outcome = call(&mut server, &irqs, &[4]).unwrap();
    let changed = InterruptAction::Changed { index: 0 };
    assert_eq!(outcome.effect, Effect::Interrupts(changed));
    assert_eq!(server.interrupts_mut().raise(0, 0), Some(&4));
    server.disconnect();
    assert_eq!(server.interrupts_mut().raise(0, 0), None);
}
