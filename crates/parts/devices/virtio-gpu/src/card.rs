//! The state of the GPU, and the handlers of the requests that change it (virtio 1.3, section
//! 5.7.6).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use virtqueue::Chain;
use virtqueue::vm_memory::GuestMemory;

use crate::cursor::Pointer;
use crate::edid;
use crate::pixels::{Area, Picture};
use crate::request::*;
use crate::resource::{ENTRIES_MAX, MEMORY_MAX, RESOURCES_MAX, Resource};

/// The GPU's resources, the scanout and the cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Card {
    /// Width and height of the monitor in pixels.
    pub(crate) monitor: (u16, u16),
    /// Events that the driver has not acknowledged yet.
    pub(crate) events: u32,
    resources: BTreeMap<u32, Resource>,
    /// The resource on the screen, and the visible part of it.
    shown: Option<(u32, Area)>,
    pointer: Option<Pointer>,
    /// The area of the screen that has changed since the last query; used only by the host.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) damage: Option<Area>,
    /// The last picture, after the screen was turned off.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) last: Option<Picture>,
}

impl Card {
    pub(crate) fn new(monitor: (u16, u16)) -> Self {
        Self {
            monitor,
            events: 0,
            resources: BTreeMap::new(),
            shown: None,
            pointer: None,
            damage: None,
            last: None,
        }
    }

    /// Drops everything that the driver has created.
    pub(crate) fn reset(&mut self) {
        self.turn_off();
        let (damage, last) = (self.damage, self.last.take());
        *self = Self {
            damage,
            last,
            ..Self::new(self.monitor)
        };
    }

    /// The picture on the screen, without the pointer.
    pub(crate) fn picture(&self) -> Option<Picture> {
        let (id, area) = self.shown?;
        Some(Picture::copy_from_resource(self.resources.get(&id)?, area))
    }

    pub(crate) fn pointer(&self) -> Option<&Pointer> {
        self.pointer.as_ref()
    }

    /// Carries out a request and returns its answer.
    pub(crate) fn serve<M: GuestMemory + ?Sized>(
        &mut self,
        request: &Request,
        chain: &Chain,
        memory: &M,
    ) -> Result<Response, RequestError> {
        match request.request_type() {
            GET_DISPLAY_INFO => return Ok(Response::display_info(self.display_info())),
            GET_EDID => {
                let [scanout, _] = request.fields()?;
                check_scanout(scanout)?;
                let (width, height) = self.monitor;
                return Ok(Response::edid(edid::edid_response(width, height)));
            }
            CREATE_2D => {
                let [id, format, width, height] = request.fields()?;
                self.create(id, format, width, height)?;
            }
            UNREF => {
                let [id, _] = request.fields()?;
                self.resource(id)?;
                if self.shown.is_some_and(|(shown, _)| shown == id) {
                    self.turn_off();
                }
                self.resources.remove(&id);
            }
            ATTACH_BACKING => {
                let [id, count] = request.fields()?;
                self.attach(id, count, chain, memory)?;
            }
            DETACH_BACKING => {
                let [id, _] = request.fields()?;
                self.resource(id)?.detach();
            }
            SET_SCANOUT => {
                let [x, y, width, height, scanout, id] = request.fields()?;
                check_scanout(scanout)?;
                self.set_scanout(id, area_from_fields([x, y, width, height]))?;
            }
            TRANSFER_TO_HOST => {
                let [x, y, width, height, low, high, id, _] = request.fields()?;
                let offset = u64::from(high) << 32 | u64::from(low);
                let area = area_from_fields([x, y, width, height]);
                let resource = self.resource(id)?;
                check_area_in_resource(resource, area)?;
                if !resource.has_backing() {
                    return Err(RequestError::Unspecified);
                }
                resource.transfer(memory, area, offset)?;
            }
            FLUSH => {
                let [x, y, width, height, id, _] = request.fields()?;
                let area = area_from_fields([x, y, width, height]);
                check_area_in_resource(self.resource(id)?, area)?;
                if let Some((_, on_screen)) = self.shown.filter(|(shown, _)| *shown == id) {
                    self.add_damage(on_screen.relative_intersection(area));
                }
            }
            UPDATE_CURSOR => {
                let [scanout, x, y, _, id, hot_x, hot_y, _] = request.fields()?;
                check_scanout(scanout)?;
                self.set_pointer(id, (hot_x, hot_y))?;
                self.move_pointer(x, y);
            }
            MOVE_CURSOR => {
                let [scanout, x, y, _] = request.fields()?;
                check_scanout(scanout)?;
                self.move_pointer(x, y);
            }
            _ => return Err(RequestError::Unspecified),
        }
        Ok(Response::DONE)
    }

    fn resource(&mut self, id: u32) -> Result<&mut Resource, RequestError> {
        self.resources.get_mut(&id).ok_or(RequestError::ResourceId)
    }

    fn create(
        &mut self,
        id: u32,
        format: u32,
        width: u32,
        height: u32,
    ) -> Result<(), RequestError> {
        if id == 0 || self.resources.contains_key(&id) {
            return Err(RequestError::ResourceId);
        }
        let bytes = Resource::size_in_bytes(width, height).ok_or(RequestError::Parameter)?;
        if self.resources.len() == RESOURCES_MAX
            || self.total_pixel_bytes().saturating_add(bytes) > MEMORY_MAX
        {
            return Err(RequestError::OutOfMemory);
        }
        let resource = Resource::new(format, width, height)?;
        self.resources.insert(id, resource);
        Ok(())
    }

    fn total_pixel_bytes(&self) -> u64 {
        let sizes = self.resources.values();
        sizes.map(|resource| resource.pixels().len() as u64).sum()
    }

    fn attach<M: GuestMemory + ?Sized>(
        &mut self,
        id: u32,
        count: u32,
        chain: &Chain,
        memory: &M,
    ) -> Result<(), RequestError> {
        let pieces: usize = self
            .resources
            .values()
            .map(Resource::backing_range_count)
            .sum();
        if self.resource(id)?.has_backing() {
            return Err(RequestError::Unspecified);
        }
        let together = pieces.saturating_add(usize::try_from(count).unwrap_or(usize::MAX));
        if count > ENTRIES_MAX || together > 4 * ENTRIES {
            return Err(RequestError::OutOfMemory);
        }
        self.resource(id)?.attach(chain, memory, count)
    }

    fn set_scanout(&mut self, id: u32, area: Area) -> Result<(), RequestError> {
        if id == 0 {
            self.turn_off();
            return Ok(());
        }
        check_area_in_resource(self.resource(id)?, area)?;
        self.shown = Some((id, area));
        self.damage = None;
        self.add_damage(Some(Area { x: 0, y: 0, ..area }));
        Ok(())
    }

    /// Turns the screen off; its last picture is kept for the host.
    fn turn_off(&mut self) {
        if let Some(last) = self.picture() {
            self.last = Some(match &self.pointer {
                Some(pointer) => last.with(pointer),
                None => last,
            });
        }
        (self.shown, self.damage) = (None, None);
    }

    fn add_damage(&mut self, area: Option<Area>) {
        self.damage = match (self.damage, area) {
            (Some(damage), Some(area)) => Some(damage.bounding_union(area)),
            (damage, area) => damage.or(area),
        };
    }

    /// Sets the cursor image from the resource `id`, or hides the cursor if `id` is 0. The image is
    /// copied, so it is unaffected if the resource is later changed or removed.
    fn set_pointer(&mut self, id: u32, hot_spot: (u32, u32)) -> Result<(), RequestError> {
        if id == 0 {
            self.pointer = None;
            return Ok(());
        }
        let pointer = Pointer::from_resource(self.resource(id)?).ok_or(RequestError::Parameter)?;
        self.pointer = Some(Pointer {
            hot_spot,
            ..pointer
        });
        Ok(())
    }

    fn move_pointer(&mut self, x: u32, y: u32) {
        if let Some(pointer) = &mut self.pointer {
            // The position is negative if the pointer extends beyond the left or top edge.
            (pointer.x, pointer.y) = (x.cast_signed(), y.cast_signed());
        }
    }

    /// Builds the body of the response to `GET_DISPLAY_INFO` (section 5.7.6.7). Only the first of
    /// the 16 scanouts is enabled.
    fn display_info(&self) -> Vec<u8> {
        let (width, height) = self.monitor;
        let first = [0, 0, width.into(), height.into(), 1, 0_u32];
        let mut info = vec![0; 16 * 24];
        for (bytes, word) in info.as_chunks_mut().0.iter_mut().zip(first) {
            *bytes = word.to_le_bytes();
        }
        info
    }

    /// Returns the name of the first invalid field in a restored card.
    pub(crate) fn find_invalid_field(&self) -> Option<&'static str> {
        let (width, height) = self.monitor;
        let shown = self.shown.is_none_or(|(id, area)| {
            let resource = self.resources.get(&id);
            resource.is_some_and(|resource| check_area_in_resource(resource, area).is_ok())
        });
        let pointer = self.pointer.as_ref();
        let resources = self.resources.iter();
        let pieces: usize = self
            .resources
            .values()
            .map(Resource::backing_range_count)
            .sum();
        let rules = [
            (
                SIDES.contains(&width) && SIDES.contains(&height),
                "the monitor's size",
            ),
            (self.resources.len() <= RESOURCES_MAX, "number of resources"),
            (
                resources
                    .clone()
                    .all(|(&id, resource)| id != 0 && resource.is_valid()),
                "a resource",
            ),
            (
                self.total_pixel_bytes() <= MEMORY_MAX,
                "size of the resources",
            ),
            (pieces <= 4 * ENTRIES, "pieces of memory"),
            (shown, "what is shown"),
            (
                pointer.is_none_or(|pointer| pointer.rgba.len() == Pointer::BYTES),
                "the pointer",
            ),
        ];
        let broken = rules.into_iter().find(|(holds, _)| !holds);
        broken.map(|(_, name)| name)
    }
}

fn area_from_fields([x, y, width, height]: [u32; 4]) -> Area {
    Area {
        x,
        y,
        width,
        height,
    }
}

fn check_area_in_resource(resource: &Resource, area: Area) -> Result<(), RequestError> {
    let (width, height) = resource.size();
    let fits = area.fits_within(width, height);
    fits.then_some(()).ok_or(RequestError::Parameter)
}

/// Checks that `scanout` is 0, the only monitor.
fn check_scanout(scanout: u32) -> Result<(), RequestError> {
    (scanout == 0).then_some(()).ok_or(RequestError::ScanoutId)
}

/// The valid range of a monitor's width and height. EDID cannot represent more.
pub(crate) const SIDES: RangeInclusive<u16> = 64..=4095;
const ENTRIES: usize = ENTRIES_MAX as usize;
