//! The functions on the PCI bus, including SR-IOV VFs. Each has its own configuration space, BARs
//! and device.

use pci_config::{Bar, Bdf, Bus, ConfigSpace, Function, Occupied, PhysicalFunction};

/// Bus 0.
#[derive(Default)]
pub(super) struct Functions {
    /// All functions except VFs.
    pub(super) all: Bus<BoardFunction>,
}

/// A function on the bus.
#[derive(Debug)]
pub(super) enum BoardFunction {
    Single(Box<ConfigSpace>),
    /// An SR-IOV physical function.
    Physical(Box<PhysicalFunction>),
}

impl Functions {
    pub(super) fn insert(&mut self, place: Bdf, function: BoardFunction) -> Result<(), Occupied> {
        self.all.insert(place, function)
    }

    pub(super) fn is_free(&self, place: Bdf) -> bool {
        self.all.function(place).is_none()
    }

    /// The configuration space of the function at `place`. A VF exists only while it is enabled.
    pub(super) fn space(&self, place: Bdf) -> Option<&ConfigSpace> {
        match self.all.function(place) {
            Some(function) => Some(function.space()),
            None => {
                let (function, number) = self.virtual_function(place)?;
                function.virtual_function(number)
            }
        }
    }

    /// Mutable version of [`space`](Self::space).
    pub(super) fn space_mut(&mut self, place: Bdf) -> Option<&mut ConfigSpace> {
        if !self.is_free(place) {
            return self.all.function_mut(place).map(BoardFunction::space_mut);
        }
        let (own, number) = self.parent_pf_and_vf_index(place)?;
        self.physical_mut(own)?.virtual_function_mut(number)
    }

    /// A function's current BARs, with their indices.
    pub(super) fn bars(&self, place: Bdf) -> impl Iterator<Item = (usize, Bar)> {
        let own = self.all.function(place).map(BoardFunction::space);
        let shared = self.virtual_function(place);
        (0..6).filter_map(move |index| {
            let bar = match (own, shared) {
                (Some(space), _) => space.bar(index),
                (None, Some((function, number))) => function.virtual_bar(number, index),
                (None, None) => None,
            };
            Some((index, bar?))
        })
    }

    /// The function's reset count and number of enabled VFs. If a configuration write changes
    /// either, devices must be reset.
    pub(super) fn reset_and_vf_counts(&self, place: Bdf) -> (u64, usize) {
        let resets = self.space(place).map_or(0, ConfigSpace::resets);
        let physical = self.physical_function(place);
        (resets, physical.map_or(0, PhysicalFunction::enabled))
    }

    /// The function at `place`, if it is an SR-IOV PF.
    pub(super) fn physical_function(&self, place: Bdf) -> Option<&PhysicalFunction> {
        match self.all.function(place)? {
            BoardFunction::Physical(function) => Some(function),
            BoardFunction::Single(_) => None,
        }
    }

    /// Mutable version of [`physical_function`](Self::physical_function).
    pub(super) fn physical_mut(&mut self, place: Bdf) -> Option<&mut PhysicalFunction> {
        match self.all.function_mut(place)? {
            BoardFunction::Physical(function) => Some(function),
            BoardFunction::Single(_) => None,
        }
    }

    fn virtual_function(&self, place: Bdf) -> Option<(&PhysicalFunction, usize)> {
        let (own, number) = self.parent_pf_and_vf_index(place)?;
        Some((self.physical_function(own)?, number))
    }

    /// The parent PF and index of the VF at `place`.
    fn parent_pf_and_vf_index(&self, place: Bdf) -> Option<(Bdf, usize)> {
        let mut places = self.all.iter().map(|(own, _)| own);
        places.find_map(|own| Some((own, self.physical_function(own)?.number_at(own, place)?)))
    }
}

impl BoardFunction {
    fn space(&self) -> &ConfigSpace {
        match self {
            Self::Single(space) => space,
            Self::Physical(function) => function.space(),
        }
    }

    pub(super) fn space_mut(&mut self) -> &mut ConfigSpace {
        match self {
            Self::Single(space) => space,
            Self::Physical(function) => function.space_mut(),
        }
    }

    fn as_function(&mut self) -> &mut dyn Function {
        match self {
            Self::Single(space) => &mut **space,
            Self::Physical(function) => &mut **function,
        }
    }
}

impl Function for BoardFunction {
    fn read_config(&mut self, offset: u16, data: &mut [u8]) {
        self.as_function().read_config(offset, data);
    }

    fn write_config(&mut self, offset: u16, data: &[u8]) {
        self.as_function().write_config(offset, data);
    }

    fn read_virtual(&mut self, own: Bdf, wanted: Bdf, offset: u16, data: &mut [u8]) -> bool {
        self.as_function().read_virtual(own, wanted, offset, data)
    }

    fn write_virtual(&mut self, own: Bdf, wanted: Bdf, offset: u16, data: &[u8]) -> bool {
        self.as_function().write_virtual(own, wanted, offset, data)
    }
}
