//! Saved machines that were damaged, or forged with checksums that fit.

use arbitrary::{Result, Unstructured};
use vm_snapshot::{Fill, Limits, Memory, PAGE, Section, Snapshot, SnapshotId, Writer, seal};

use crate::Reached;

const GOALS: &[&str] = &["forged file read", "forged file refused"];

const PAGES: u64 = 8;

/// Reads `data` as a file, then files that a writer made and `data` changes.
pub fn saved_machine(data: &[u8]) -> Reached {
    read_all(data, &[]);
    let mut sealed = data.to_vec();
    seal(&mut sealed);
    read_all(&sealed, data);
    Reached::collect(GOALS, data, change)
}

fn change(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let (id, parent) = write(u, None)?;
    let (_, mut file) = write(u, Some(id))?;
    assert!(read_all(&file, &parent), "what was written can be read");
    let valid = file.clone();
    while !u.is_empty() {
        // Bias mutations towards the index at the end of the file.
        let from_end = if u.ratio(7, 8)? { 512 } else { file.len() };
        let at = file.len() - u.int_in_range(1..=from_end.min(file.len()))?;
        file[at] = u.arbitrary()?;
        if u.arbitrary()? {
            seal(&mut file);
            reached.add(
                if read_all(&file, &parent) {
                    "forged file read"
                } else {
                    "forged file refused"
                },
                true,
            );
            file.clone_from(&valid);
        }
    }
    Ok(())
}

fn write(u: &mut Unstructured<'_>, parent: Option<SnapshotId>) -> Result<(SnapshotId, Vec<u8>)> {
    let mut writer = Writer::new(Vec::new(), u.arbitrary()?, parent).expect("to memory");
    for instance in 0..u.int_in_range(0..=3)? {
        let section = Section::new("device", u.arbitrary()?).with_instance(instance);
        let length = u.int_in_range(0..=16)?;
        let written = writer.section(section, u.bytes(length)?);
        written.expect("each has a number of its own");
    }
    for _ in 0..u.int_in_range(0..=3)? {
        let count = u.int_in_range(1..=2)?;
        // Fails for pages that were already written.
        let _ = writer.pages(
            u.int_in_range(0..=PAGES - 2)?,
            &vec![u.arbitrary()?; count * PAGE],
        );
    }
    let fill = parent.map_or(Fill::Zero, |_| Fill::Parent);
    writer.fill(0..PAGES, fill).expect("there is a parent");
    Ok(writer.finish().expect("to memory"))
}

/// Reads the whole snapshot; returns whether every read succeeded.
fn read_all(file: &[u8], parent: &[u8]) -> bool {
    let limits = Limits {
        index: 1 << 16,
        section: 1 << 16,
    };
    let Ok(snapshot) = Snapshot::open_with(file, limits) else {
        return false;
    };
    let mut whole = true;
    for stored in snapshot.sections() {
        let section = &stored.section;
        let bytes = snapshot.section(&section.name, section.instance);
        whole &= bytes.is_ok_and(|bytes| bytes.len() as u64 == stored.length);
    }
    let Ok(mut memory) = Memory::open(snapshot, |_| Ok(parent)) else {
        return false;
    };
    let mut page = [0; PAGE];
    let mut at = 0;
    while let Some(pages) = memory.next_data(at) {
        assert!(pages.start >= at && pages.end > pages.start && pages.end - pages.start <= 512);
        whole &= memory.read(pages.start, &mut page).is_ok();
        at = pages.end;
    }
    whole
}
