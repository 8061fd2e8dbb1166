//! A vhost-user back end whose front end sends anything.

use arbitrary::{Result, Unstructured};
use vhost_user::{
    Backend, Code, Effect, Header, PAYLOAD_MAX, REGIONS_MAX, Region, Request, RingSetup,
    SessionError, VringAddresses,
};

use crate::Reached;
use crate::damage::{one_in, rarely_damaged};

const GOALS: &[&str] = &[
    "memory mapped",
    "ring started",
    "ring stopped",
    "request refused",
];

/// Feeds messages made of `data` to a session; descriptors are numbers.
pub fn vhost_user_messages(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, run)
}

/// Starts and stops rings, with arbitrary messages in between.
fn run(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let mut session = Backend::new(4, u64::MAX);
    while !u.is_empty() {
        let number = u.int_in_range(0..=4)?;
        let ring = u32::from(number);
        let [
            guest_address,
            size,
            user_address,
            descriptors,
            driver,
            device,
        ] = rarely_damaged(u, [0, 0x4000, 0x8000, 0x8000, 0x9000, 0xa000])?;
        for request in [
            Request::SetOwner,
            Request::SetFeatures(1 << 32),
            Request::SetMemoryTable(vec![Region {
                guest_address,
                size,
                user_address,
                file_offset: 0,
            }]),
            Request::SetVringSize { ring, size: 8 },
            Request::SetVringAddresses(VringAddresses {
                ring,
                flags: 0,
                descriptors,
                device,
                driver,
                log: 0,
            }),
            Request::SetVringBase { ring, base: 0 },
            Request::SetVringKick {
                ring: number,
                has_fd: true,
            },
            Request::VringBase {
                ring: u.int_in_range(0..=3)?,
            },
        ] {
            while one_in(u, 4)? {
                step(u, &mut session, reached)?;
            }
            handle(&mut session, request, u.arbitrary()?, reached);
        }
    }
    Ok(())
}

fn step(u: &mut Unstructured<'_>, session: &mut Backend<u8>, reached: &mut Reached) -> Result<()> {
    let Ok(header) = Header::decode(header(u)?) else {
        return Ok(());
    };
    assert!(header.size <= PAYLOAD_MAX);
    let mut payload = vec![0; header.size];
    fill(u, &mut payload)?;
    let descriptors = u.int_in_range(0..=REGIONS_MAX + 1)? >> u.int_in_range(0..=4_u8)?;
    let Ok(request) = Request::decode(&header, &payload, descriptors) else {
        return Ok(());
    };
    handle(session, request, header.needs_reply, reached);
    Ok(())
}

fn handle(session: &mut Backend<u8>, request: Request, needs_reply: bool, reached: &mut Reached) {
    let descriptors = request.descriptors();
    let again = decode(&request.encode(needs_reply), descriptors);
    assert_eq!(again.as_ref(), Ok(&request));
    let answers = request.has_answer();
    let numbered = (0..).take(descriptors).collect();
    let features = session.features();
    match session.handle(request, needs_reply, numbered) {
        Ok(outcome) => {
            let stops = matches!(outcome.effect, Effect::Stop { .. });
            assert!(outcome.answer.message(true).is_some() || !answers || stops);
            check(session, &outcome.effect);
            reached.add("ring stopped", stops);
            reached.add(
                "ring started",
                matches!(outcome.effect, Effect::Start { .. }),
            );
            reached.add("memory mapped", matches!(outcome.effect, Effect::Map(_)));
        }
        Err(SessionError::NotOffered { .. }) => assert_eq!(session.features(), features),
        Err(_) => reached.add("request refused", true),
    }
    for ring in 0..4 {
        if let Ok(setup) = session.ring(ring) {
            assert_in_memory(session, &setup);
        }
    }
}

/// Often a header that gets past the first checks.
fn header(u: &mut Unstructured<'_>) -> Result<[u8; Header::LENGTH]> {
    if u.ratio(1, 16)? {
        return u.arbitrary();
    }
    let code = u.choose(&Code::ALL)?.number();
    let flags = if u.arbitrary()? { 1 } else { 1 | 1 << 3 };
    let table = 8 + 32 * u.int_in_range(1..=3_u32)?;
    let size = *u.choose(&[0, 8, 8, 8, 40, table])?;
    let bytes = [code, flags, size].map(u32::to_le_bytes);
    Ok(bytes.as_flattened().try_into().unwrap_or_default())
}

/// Small numbers, so that rings and regions meet.
fn fill(u: &mut Unstructured<'_>, payload: &mut [u8]) -> Result<()> {
    for chunk in payload.chunks_mut(4) {
        let word: u32 = if u.ratio(1, 16)? {
            u.arbitrary()?
        } else {
            u.int_in_range(0..=8_u32)?
        };
        chunk.copy_from_slice(&word.to_le_bytes()[..chunk.len()]);
    }
    Ok(())
}

fn decode(message: &[u8], descriptors: usize) -> Result<Request, ()> {
    let (header, payload) = message.split_first_chunk().ok_or(())?;
    let header = Header::decode(*header).map_err(|_| ())?;
    Request::decode(&header, payload, descriptors).map_err(|_| ())
}

fn check(session: &mut Backend<u8>, effect: &Effect<u8>) {
    match effect {
        Effect::Map(mapped) => {
            assert!(mapped.len() <= REGIONS_MAX);
            for (region, _) in mapped {
                assert!(region.size > 0);
                assert!(region.guest_address.checked_add(region.size).is_some());
            }
        }
        Effect::Start { ring, setup, .. } => {
            assert_eq!(session.ring(*ring).as_ref(), Ok(setup));
            assert_in_memory(session, setup);
        }
        Effect::Stop { ring } => {
            assert!(session.ring(*ring).is_err());
            let _ = session.stopped(*ring, 0);
        }
        Effect::Reset => assert!((0..4).all(|ring| session.ring(ring).is_err())),
        _ => {}
    }
}

fn assert_in_memory(session: &Backend<u8>, setup: &RingSetup) {
    assert!((1..=32768).contains(&setup.size));
    for address in [setup.descriptors, setup.driver, setup.device] {
        let mut regions = session.regions().as_slice().iter();
        assert!(regions.any(|region| {
            address
                .checked_sub(region.guest_address)
                .is_some_and(|offset| offset < region.size)
        }));
    }
}
