//! The key and the encoding of one stored translation. Numbers are little-endian.

use smallvec::SmallVec;
use twox_hash::XxHash3_64;

use crate::codegen::lowered::LinkKind;
use crate::codegen::template::{Patch, Region, Template, TemplateLink};
use crate::codegen::translation_key::{CachedTemplate, Profile, TranslationKey};
use crate::memory::pages::PAGE;
use crate::memory::ram::HostPage;

/// The number of guest bytes that are hashed into a key. It is fixed, because a block's length is
/// unknown at lookup time.
const KEY_BYTES: usize = 48;
/// Link kinds, indexed by their encoding.
const LINK_KINDS: [LinkKind; 4] = [
    LinkKind::Jump,
    LinkKind::Call,
    LinkKind::Return,
    LinkKind::Unshared,
];

/// The address and settings for which a translation is looked up.
#[derive(Clone, Copy)]
pub(crate) struct Query {
    pub(crate) page: HostPage,
    pub(crate) offset: u16,
    pub(crate) rip: u64,
    pub(crate) translation_key: TranslationKey,
}

/// The page offset and the length of each run of adjacent instructions.
pub(crate) type CodeRanges = SmallVec<(u16, u16), 4>;

/// Splits `bytes` into its contiguous ranges, each with its page offset.
pub(crate) fn parts<'a>(
    ranges: &CodeRanges,
    mut bytes: &'a [u8],
) -> impl Iterator<Item = (u16, &'a [u8])> {
    (ranges.iter())
        .map_while(move |&(offset, length)| Some((offset, bytes.split_off(..length.into())?)))
}

/// The guest code of a translation.
#[derive(PartialEq)]
pub(crate) struct Source<'a> {
    pub(crate) ranges: CodeRanges,
    /// The concatenated bytes of all ranges.
    pub(crate) bytes: &'a [u8],
    pub(crate) instructions: u8,
    /// Bitmap of the jumps that lead from one range to the next.
    pub(crate) followed_jumps: u64,
    /// Whether the code contains x87, MMX, SSE or VEX-encoded instructions.
    pub(crate) has_native_ops: bool,
}

impl Source<'_> {
    /// Returns whether this guest code matches the current contents of `page`.
    pub(crate) fn is_on(&self, page: HostPage) -> bool {
        const CHUNK_BYTES: usize = 128;
        let mut copy = [0; CHUNK_BYTES];
        parts(&self.ranges, self.bytes).all(|(offset, bytes)| {
            (bytes
                .chunks(CHUNK_BYTES)
                .zip((offset.into()..).step_by(CHUNK_BYTES)))
            .all(|(chunk, at)| {
                page.read(at, &mut copy[..chunk.len()]);
                copy.starts_with(chunk)
            })
        })
    }
}

impl Query {
    /// Returns the hash for the index. Collisions are harmless: [`decode`](Self::decode) and its
    /// caller compare every input.
    pub(crate) fn key(&self) -> u64 {
        let address = Region::of(self.rip).map_or(self.rip, |region| region as u64);
        let mut input = [0; 12 + KEY_BYTES];
        input[..8].copy_from_slice(&address.to_le_bytes());
        input[8..10].copy_from_slice(&self.offset.to_le_bytes());
        input[10..12].copy_from_slice(&self.translation_key.number().to_le_bytes());
        let length = KEY_BYTES.min(PAGE as usize - usize::from(self.offset));
        self.page
            .read(self.offset.into(), &mut input[12..][..length]);
        XxHash3_64::oneshot(&input)
    }

    /// Decodes `record` and relocates it to the queried address. Returns `None` if the record is
    /// malformed or does not match the query. The caller must still compare the guest code.
    pub(crate) fn decode<'a>(&self, record: &'a [u8]) -> Option<(Source<'a>, CachedTemplate)> {
        let mut reader = Reader(record);
        if reader.u16()? != self.translation_key.number() {
            return None;
        }
        let source = reader.source()?;
        let profile = Profile {
            taken: reader.u64()?,
            trapping: reader.u64()?,
            is_call_target: reader.u8()? != 0,
        };
        let mut template = reader.template()?;
        let is_valid = source.ranges.first()?.0 == self.offset
            && profile.is_call_target == (template.checked_entry != 0)
            && template.is_well_formed(source.instructions.into())
            && template.relocate(self.rip);
        let translation_key = self.translation_key;
        is_valid.then_some((
            source,
            CachedTemplate {
                template,
                translation_key,
                profile,
            },
        ))
    }
}

/// Appends an encoded record to `out`. Offsets and counts are truncated to 16 bits. This is safe
/// because the file rejects any record that is long enough to overflow them.
pub(crate) fn encode(source: &Source<'_>, generated: &CachedTemplate, out: &mut Vec<u8>) {
    let CachedTemplate {
        template,
        translation_key,
        profile,
    } = generated;
    let short = |number: usize| (number as u16).to_le_bytes();
    out.extend(translation_key.number().to_le_bytes());
    out.extend(short(source.ranges.len()));
    for (offset, length) in &source.ranges {
        out.extend(offset.to_le_bytes());
        out.extend(length.to_le_bytes());
    }
    out.extend(source.bytes);
    out.extend([source.instructions, source.has_native_ops.into()]);
    out.extend(source.followed_jumps.to_le_bytes());
    out.extend(profile.taken.to_le_bytes());
    out.extend(profile.trapping.to_le_bytes());
    out.push(profile.is_call_target.into());
    out.extend(short(template.links.len()));
    for link in &template.links {
        out.extend(short(link.at as usize));
        out.push(link.kind as u8);
        out.extend(link.distance.to_le_bytes());
    }
    out.extend(short(template.patches.len()));
    for &(at, patch) in &template.patches {
        out.extend(short(at as usize));
        out.push(patch as u8);
    }
    out.extend(template.rip.to_le_bytes());
    for offset in [template.cold_start, template.checked_entry, template.start] {
        out.extend(short(offset as usize));
    }
    out.extend([template.untranslated, template.is_fixed.into()]);
    out.extend(&template.code);
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn array<const BYTES: usize>(&mut self) -> Option<[u8; BYTES]> {
        self.0.split_off(..BYTES)?.try_into().ok()
    }

    fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_le_bytes)
    }

    fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    /// Reads a 16-bit count, followed by that many entries of `BYTES` bytes each.
    fn list<const BYTES: usize>(&mut self) -> Option<&'a [[u8; BYTES]]> {
        let count = usize::from(self.u16()?);
        Some(self.0.split_off(..count * BYTES)?.as_chunks().0)
    }

    fn source(&mut self) -> Option<Source<'a>> {
        let (mut ranges, mut total) = (SmallVec::new(), 0);
        for &[a, b, c, d] in self.list()? {
            let (offset, length) = (u16::from_le_bytes([a, b]), u16::from_le_bytes([c, d]));
            if length == 0 || u64::from(offset) + u64::from(length) > PAGE {
                return None;
            }
            ranges.push((offset, length));
            total += usize::from(length);
        }
        Some(Source {
            ranges,
            bytes: self.0.split_off(..total)?,
            instructions: self.u8()?,
            has_native_ops: self.u8()? != 0,
            followed_jumps: self.u64()?,
        })
    }

    fn template(&mut self) -> Option<Template> {
        let (stored_links, stored_patches) = (self.list::<11>()?, self.list::<3>()?);
        let mut links = Vec::with_capacity(stored_links.len());
        for &[low, high, kind, distance @ ..] in stored_links {
            links.push(TemplateLink {
                at: u16::from_le_bytes([low, high]).into(),
                kind: *LINK_KINDS.get(usize::from(kind))?,
                distance: u64::from_le_bytes(distance),
            });
        }
        let mut patches = Vec::with_capacity(stored_patches.len());
        for &[low, high, kind] in stored_patches {
            let at = u16::from_le_bytes([low, high]).into();
            patches.push((at, *Patch::ALL.get(usize::from(kind))?));
        }
        Some(Template {
            links,
            patches,
            rip: self.u64()?,
            cold_start: self.u16()?.into(),
            checked_entry: self.u16()?.into(),
            start: self.u16()?.into(),
            untranslated: self.u8()?,
            is_fixed: self.u8()? != 0,
            code: self.0.to_vec(),
        })
    }
}
