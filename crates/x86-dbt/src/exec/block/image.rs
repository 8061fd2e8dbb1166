//! Pages with code, by their mapping, and images: groups of pages connected by direct jumps, like
//! those of a library. The pages of an image keep their distances wherever it is mapped, so that
//! its decoded and translated code can move with it.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

use super::Key;
use crate::codegen::unit::UnitId;
use crate::memory::pages::{PAGE, PAGE_MASK};

/// Maximum number of address spaces recorded for an image.
const USERS_MAX: usize = 8;

/// A page with code and its linear address, which changes when its image moves.
pub(crate) struct MappedPage {
    number: u64,
    gpa: u64,
    linear: Cell<u64>,
    /// The base of the code segment.
    base: u64,
    code_bits: u8,
    is_movable: bool,
    /// The root of the address space from which the page was last fetched.
    latest_root: Cell<u64>,
    /// The [epoch](super::outside) in which the page's code was last compared with memory.
    pub(super) compared_in: Cell<Option<u64>>,
    image: RefCell<Rc<Image>>,
    /// The translations of the blocks that begin here; only in an image that can move.
    units: RefCell<Vec<UnitId>>,
}

/// Code pages whose translations are relocated together.
pub(crate) struct Image {
    pages: RefCell<Vec<Weak<MappedPage>>>,
    users: RefCell<Vec<User>>,
    /// The image cannot be relocated.
    is_fixed: Cell<bool>,
}

/// An address space from which code of an image was fetched, and the translation that shows whether
/// it is still mapped there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct User {
    /// The address in CR3, without other bits.
    pub(super) root: u64,
    pub(super) linear: u64,
    pub(super) gpa: u64,
}

impl MappedPage {
    /// The page of `key`.
    pub(super) fn new(number: u64, key: Key) -> Rc<Self> {
        Rc::new_cyclic(|page| {
            let image = Image {
                pages: RefCell::new(vec![Weak::clone(page)]),
                users: RefCell::default(),
                is_fixed: Cell::new(!key.can_move()),
            };
            Self {
                number,
                gpa: key.gpa & PAGE_MASK,
                linear: Cell::new(key.linear & PAGE_MASK),
                base: key.base,
                code_bits: key.code_bits,
                is_movable: key.can_move(),
                latest_root: Cell::new(0),
                compared_in: Cell::new(None),
                image: RefCell::new(Rc::new(image)),
                units: RefCell::default(),
            }
        })
    }

    /// Distinguishes the code at `gpa` on this page from all other code.
    pub(super) fn number_of(&self, gpa: u64) -> u64 {
        self.number * PAGE + gpa % PAGE
    }

    /// The key of the code `offset` bytes from the start of the page.
    pub(super) fn key(&self, offset: u16) -> Key {
        Key {
            gpa: self.gpa + u64::from(offset),
            linear: self.linear.get() + u64::from(offset),
            base: self.base,
            code_bits: self.code_bits,
        }
    }

    pub(crate) fn gpa(&self) -> u64 {
        self.gpa
    }

    pub(crate) fn linear(&self) -> u64 {
        self.linear.get()
    }

    pub(super) fn set_linear(&self, linear: u64) {
        self.linear.set(linear);
        self.latest_root.set(0);
    }

    pub(super) fn base(&self) -> u64 {
        self.base
    }

    pub(super) fn image(&self) -> Rc<Image> {
        Rc::clone(&self.image.borrow())
    }

    /// Whether the page may also be mapped at another linear address, with the same code.
    pub(crate) fn is_movable(&self) -> bool {
        self.is_movable
    }

    /// Whether the page was last fetched from another address space.
    pub(super) fn is_new_to(&self, root: u64) -> bool {
        self.latest_root.replace(root) != root
    }

    /// Whether the whole image that contains this page can be relocated.
    pub(crate) fn can_move(&self) -> bool {
        !self.image.borrow().is_fixed.get()
    }

    pub(crate) fn units(&self) -> &RefCell<Vec<UnitId>> {
        &self.units
    }

    /// Call before code of one page is made to depend on the address of the other: from now on they
    /// move together, or not at all.
    pub(crate) fn join(&self, other: &Self) {
        let (here, there) = (self.image(), other.image());
        if Rc::ptr_eq(&here, &there) {
            return;
        }
        if here.is_fixed.get() || there.is_fixed.get() {
            here.is_fixed.set(true);
            there.is_fixed.set(true);
            return;
        }
        let is_larger = here.pages.borrow().len() >= there.pages.borrow().len();
        let (large, small) = if is_larger {
            (here, there)
        } else {
            (there, here)
        };
        for page in small.pages.take() {
            if let Some(page) = page.upgrade() {
                page.image.replace(Rc::clone(&large));
            }
            let mut pages = large.pages.borrow_mut();
            if pages.len().is_power_of_two() {
                pages.retain(|page| page.strong_count() > 0);
            }
            pages.push(page);
        }
        for user in small.users.take() {
            large.note(user, |_| true);
        }
    }
}

impl Image {
    /// The image's pages that are still in use.
    pub(super) fn pages(&self) -> Vec<Rc<MappedPage>> {
        let mut pages = Vec::new();
        self.pages.borrow_mut().retain(|page| {
            pages.extend(page.upgrade());
            page.strong_count() > 0
        });
        pages
    }

    fn is_used_in(&self, root: u64) -> bool {
        self.users.borrow().iter().any(|user| user.root == root)
    }

    /// Records `user`. If there are too many users, those whose address space no longer maps the
    /// image, by `is_there`, are evicted.
    pub(super) fn note(&self, user: User, is_there: impl Fn(User) -> bool) {
        if self.is_used_in(user.root) {
            return;
        }
        let mut users = self.users.borrow_mut();
        if users.len() == USERS_MAX {
            users.retain(|&user| is_there(user));
        }
        if users.len() == USERS_MAX {
            users.remove(0);
        }
        users.push(user);
    }

    /// Whether no address space maps the image any more, as far as `is_there` can tell.
    pub(super) fn is_unmapped(&self, is_there: impl Fn(User) -> bool) -> bool {
        !self.is_fixed.get() && !self.users.borrow().iter().any(|&user| is_there(user))
    }

    pub(super) fn clear_users(&self) {
        self.users.borrow_mut().clear();
    }
}
