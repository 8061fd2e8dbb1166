//! Pages by number, ranges of them, and sets of them.

/// Consecutive pages.
///
/// The VMM numbers the pages of the guest's memory from 0, without holes, in the same way on both
/// sides: see [`Layout`](crate::Layout).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PageRange {
    /// The first page.
    pub first: u64,
    /// The number of pages.
    pub count: u32,
}

impl PageRange {
    /// The pages, in order.
    pub fn pages(self) -> std::ops::Range<u64> {
        self.first..self.end()
    }

    /// Returns the page number just past the end of the range.
    pub fn end(self) -> u64 {
        self.first.saturating_add(u64::from(self.count))
    }

    /// Appends `page` to the last of `ranges`, or starts another range.
    pub fn append(ranges: &mut Vec<Self>, page: u64) {
        match ranges.last_mut() {
            Some(last) if last.end() == page && last.count < u32::MAX => last.count += 1,
            _ => ranges.push(Self {
                first: page,
                count: 1,
            }),
        }
    }
}

/// A set of pages: a bit for each page of the guest.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct PageSet {
    words: Vec<u64>,
    pages: u64,
    len: u64,
}

impl std::fmt::Debug for PageSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {} pages", self.len, self.pages)?;
        if self.len <= 16 {
            f.debug_list().entries(self.iter()).finish()?;
        }
        Ok(())
    }
}

/// Returns a page's word index and bit. The index fits in `usize`, because the set is in memory.
fn word_and_bit(page: u64) -> (usize, u64) {
    let word = usize::try_from(page / 64).unwrap_or(usize::MAX);
    (word, 1 << (page % 64))
}

impl PageSet {
    /// An empty set for a guest with `pages` pages.
    pub fn new(pages: u64) -> Self {
        Self {
            words: vec![0; word_and_bit(pages.div_ceil(64) * 64).0],
            pages,
            len: 0,
        }
    }

    /// A set of all pages of a guest with `pages` pages.
    pub fn full(pages: u64) -> Self {
        let mut set = Self::new(pages);
        for (index, word) in set.words.iter_mut().enumerate() {
            *word = valid_bits(pages, index);
        }
        set.len = pages;
        set
    }

    /// The number of pages of the guest.
    pub fn pages(&self) -> u64 {
        self.pages
    }

    /// The number of pages in the set.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Whether `page` is in the set.
    pub fn contains(&self, page: u64) -> bool {
        let (word, bit) = word_and_bit(page);
        self.words.get(word).is_some_and(|word| word & bit != 0)
    }

    /// Adds `page`; returns whether it was absent. A page that the guest does not have is ignored.
    pub fn insert(&mut self, page: u64) -> bool {
        if page >= self.pages {
            return false;
        }
        let (word, bit) = word_and_bit(page);
        let absent = self.words[word] & bit == 0;
        self.words[word] |= bit;
        self.len += u64::from(absent);
        absent
    }

    /// Removes `page`; returns whether it was present.
    pub fn remove(&mut self, page: u64) -> bool {
        if !self.contains(page) {
            return false;
        }
        let (word, bit) = word_and_bit(page);
        self.words[word] &= !bit;
        self.len -= 1;
        true
    }

    /// Adds each page of `range`.
    pub fn insert_range(&mut self, range: PageRange) {
        for page in range.first..range.end().min(self.pages) {
            self.insert(page);
        }
    }

    /// Removes each page of `range`.
    pub fn remove_range(&mut self, range: PageRange) {
        for page in range.first..range.end().min(self.pages) {
            self.remove(page);
        }
    }

    /// Adds the pages of `other`.
    pub fn union_with(&mut self, other: &Self) {
        self.or_words(0, &other.words);
    }

    /// Adds pages from a bitmap in the format of KVM's dirty log. Its first bit is page
    /// `64 * first_word`. Bits of pages that the guest does not have are ignored.
    pub fn or_words(&mut self, first_word: u64, words: &[u64]) {
        let first = usize::try_from(first_word).unwrap_or(usize::MAX);
        let pages = self.pages;
        for ((index, own), new) in self
            .words
            .iter_mut()
            .enumerate()
            .skip(first)
            .zip(words)
            .filter(|(_, new)| **new != 0)
        {
            let added = new & !*own & valid_bits(pages, index);
            *own |= added;
            self.len += u64::from(added.count_ones());
        }
    }

    /// The words of the set: bit 0 of word 0 is page 0.
    pub fn words(&self) -> &[u64] {
        &self.words
    }

    /// Removes all pages.
    pub fn clear(&mut self) {
        self.words.fill(0);
        self.len = 0;
    }

    /// The first page of the set that is not lower than `page`.
    pub fn at_or_after(&self, page: u64) -> Option<u64> {
        let (first, bit) = word_and_bit(page);
        let start = self.words.get(first)? & !(bit - 1);
        let rest = self.words[first + 1..].iter().copied();
        let (offset, word) = std::iter::once(start)
            .chain(rest)
            .enumerate()
            .find(|(_, word)| *word != 0)?;
        Some((first + offset) as u64 * 64 + u64::from(word.trailing_zeros()))
    }

    /// The last page of the set that is not higher than `page`.
    pub fn at_or_before(&self, page: u64) -> Option<u64> {
        let page = page.min(self.pages.checked_sub(1)?);
        let (last, bit) = word_and_bit(page);
        let start = self.words[last] & (bit | (bit - 1));
        let rest = self.words[..last].iter().rev().copied();
        let (offset, word) = std::iter::once(start)
            .chain(rest)
            .enumerate()
            .find(|(_, word)| *word != 0)?;
        Some((last - offset) as u64 * 64 + 63 - u64::from(word.leading_zeros()))
    }

    /// The pages of the set in order.
    pub fn iter(&self) -> impl Iterator<Item = u64> + '_ {
        let mut next = 0;
        std::iter::from_fn(move || {
            let page = self.at_or_after(next)?;
            next = page + 1;
            Some(page)
        })
    }

    /// The pages of the set in order, as ranges.
    pub fn ranges(&self) -> Vec<PageRange> {
        let mut ranges = Vec::new();
        for page in self.iter() {
            PageRange::append(&mut ranges, page);
        }
        ranges
    }

    /// Removes up to `max` pages, in order from `page` on, and returns them.
    pub fn take_from(&mut self, page: u64, max: u32) -> Vec<PageRange> {
        let mut taken = Vec::new();
        let mut next = page;
        for _ in 0..max {
            let Some(page) = self.at_or_after(next) else {
                break;
            };
            self.remove(page);
            PageRange::append(&mut taken, page);
            next = page + 1;
        }
        taken
    }
}

/// The bits of word `index` that stand for pages of a guest with `pages` pages.
fn valid_bits(pages: u64, index: usize) -> u64 {
    match pages.saturating_sub(index as u64 * 64) {
        0 => 0,
        left @ 1..64 => (1 << left) - 1,
        _ => u64::MAX,
    }
}
