//! Tests the device with a simulated driver.

use virtio_gpu::virtqueue::testing::TestRing;
use virtio_gpu::virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use virtio_gpu::virtqueue::{Device, DeviceQueue, DriverQueue, Notify, Segment, testing};
use virtio_gpu::{
    Area, ENTRIES_MAX, GpuFeatures, InvalidState, MEMORY_MAX, Pointer, RESOURCES_MAX, VirtioGpu,
};

struct Machine<'m> {
    gpu: VirtioGpu,
    memory: &'m GuestMemoryMmap,
    driver: DriverQueue<TestRing<'m>>,
    queue: DeviceQueue<TestRing<'m>>,
}

fn memory() -> GuestMemoryMmap {
    testing::memory(1 << 20)
}

impl<'m> Machine<'m> {
    fn new(memory: &'m GuestMemoryMmap) -> Self {
        let mut gpu = VirtioGpu::new(GpuFeatures::ALL, 800, 600);
        assert!(gpu.negotiate(GpuFeatures::VERSION_1.with(GpuFeatures::EDID)));
        let (driver, queue) = testing::driver_and_device(memory, gpu.features().0, 8, 0x1000);
        Self {
            gpu,
            memory,
            driver,
            queue,
        }
    }

    /// Sends a request, and returns the answer.
    fn ask(&mut self, request: &[u32]) -> Vec<u32> {
        let bytes: Vec<u8> = request.iter().flat_map(|word| word.to_le_bytes()).collect();
        let (request, answer) = (GuestAddress(0x4_0000), GuestAddress(0x8_0000));
        self.memory.write_slice(&bytes, request).unwrap();
        let segment = |address, length| Segment { address, length };
        let request = segment(request, u32::try_from(bytes.len()).unwrap());
        self.driver
            .add(&[request], &[segment(answer, 2048)])
            .unwrap();
        assert_eq!(self.driver.publish().unwrap(), Notify::Send);
        let _ = self.gpu.serve(&mut self.queue, self.memory).unwrap();
        let used = self.driver.take_used().unwrap().expect("it is answered");
        let mut bytes = vec![0; usize::try_from(used.written).unwrap()];
        self.memory.read_slice(&mut bytes, answer).unwrap();
        let words = bytes.as_chunks().0.iter();
        words.map(|word| u32::from_le_bytes(*word)).collect()
    }

    /// Sends a request with the given type and fields, and returns the response code.
    fn send(&mut self, kind: u32, fields: &[u32]) -> u32 {
        self.ask(&[&[kind, 0, 0, 0, 0, 0], fields].concat())[0]
    }

    /// Creates a resource of 4 by 3 pixels whose memory is in two ranges.
    fn draw(&mut self, id: u32) {
        assert_eq!(self.send(CREATE, &[id, B8G8R8X8, 4, 3]), DONE);
        let pieces = [0x5_0000, 0, 20, 0, 0, 0, 0, 0, 0x6_0000, 0, 28, 0];
        assert_eq!(self.send(ATTACH, &[&[id, 3], &pieces[..]].concat()), DONE);
        let points: Vec<u8> = (0..12_u8).flat_map(|point| [point, 100, 200, 9]).collect();
        let (first, second) = points.split_at(20);
        self.memory
            .write_slice(first, GuestAddress(0x5_0000))
            .unwrap();
        self.memory
            .write_slice(second, GuestAddress(0x6_0000))
            .unwrap();
    }

    /// The blue component of each pixel, which identifies it.
    fn blue(&self) -> Vec<u8> {
        let picture = self.gpu.picture().expect("the screen is on");
        picture.rgb().iter().skip(2).step_by(3).copied().collect()
    }
}

#[test]
fn scanout_shows_transferred_pixels() {
    let memory = memory();
    let mut machine = Machine::new(&memory);
    machine.draw(7);
    assert_eq!(machine.gpu.picture(), None);
    assert_eq!(machine.send(SET_SCANOUT, &[0, 0, 4, 3, 0, 7]), DONE);
    assert_eq!(machine.blue(), [0; 12], "nothing has come yet");
    // Transfer the first two pixels, then two pixels in the middle, and then the whole resource.
    assert_eq!(machine.send(TRANSFER, &[0, 0, 2, 1, 0, 0, 7, 0]), DONE);
    assert_eq!(machine.blue(), [0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(machine.send(TRANSFER, &[1, 1, 2, 1, 20, 0, 7, 0]), DONE);
    assert_eq!(machine.blue(), [0, 1, 0, 0, 0, 5, 6, 0, 0, 0, 0, 0]);
    assert_eq!(machine.send(TRANSFER, &[0, 0, 4, 3, 0, 0, 7, 0]), DONE);
    assert_eq!(machine.blue(), [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11]);
    let picture = machine.gpu.picture().unwrap();
    assert_eq!((picture.width(), picture.height()), (4, 3));
    assert_eq!(picture.rgb()[..6], [200, 100, 0, 200, 100, 1]);
    // The screen can show a part of the resource.
    assert_eq!(machine.send(SET_SCANOUT, &[1, 1, 2, 2, 0, 7]), DONE);
    assert_eq!(machine.blue(), [5, 6, 9, 10]);
}

#[test]
fn flush_reports_damage() {
    let memory = memory();
    let mut machine = Machine::new(&memory);
    machine.draw(7);
    let area = |x, y, width, height| {
        Some(Area {
            x,
            y,
            width,
            height,
        })
    };
    assert_eq!(machine.send(SET_SCANOUT, &[1, 1, 3, 2, 0, 7]), DONE);
    assert_eq!(machine.gpu.take_damage(), area(0, 0, 3, 2));
    assert_eq!(machine.send(FLUSH, &[0, 0, 4, 1, 7, 0]), DONE);
    assert_eq!(machine.gpu.take_damage(), None, "that row is not shown");
    assert_eq!(machine.send(FLUSH, &[0, 1, 2, 1, 7, 0]), DONE);
    assert_eq!(machine.send(FLUSH, &[3, 2, 1, 1, 7, 0]), DONE);
    assert_eq!(machine.gpu.take_damage(), area(0, 0, 3, 2));
    assert_eq!(machine.gpu.take_damage(), None);
}

#[test]
fn cursor_is_drawn_over_framebuffer() {
    let memory = memory();
    let mut machine = Machine::new(&memory);
    machine.draw(7);
    machine.send(SET_SCANOUT, &[0, 0, 4, 3, 0, 7]);
    let side = Pointer::SIDE;
    // Create the cursor in a format without alpha, as Linux does.
    assert_eq!(machine.send(CREATE, &[8, B8G8R8X8, side, side]), DONE);
    machine.send(ATTACH, &[8, 1, 0x7_0000, 0, 4 * side * side, 0]);
    // The first pixel is white, the second half-transparent white, and the others are transparent.
    let points = [255, 255, 255, 255, 128, 128, 128, 128];
    memory.write_slice(&points, GuestAddress(0x7_0000)).unwrap();
    machine.send(TRANSFER, &[0, 0, side, side, 0, 0, 8, 0]);
    machine.send(TRANSFER, &[0, 0, 4, 3, 0, 0, 7, 0]);
    let at = |x: u32, y: u32| [0, x, y, 0, 8, 1, 2, 0];
    assert_eq!(machine.send(UPDATE_CURSOR, &at(2, 1)), DONE);
    // The cursor must keep its image after its resource is destroyed.
    assert_eq!(machine.send(UNREF, &[8, 0]), DONE);
    let shown = |machine: &Machine<'_>| {
        let picture = machine.gpu.last_picture().unwrap();
        let blue = picture.rgb().iter().skip(2).step_by(3);
        blue.copied().collect::<Vec<_>>()
    };
    assert_eq!(machine.blue()[6..8], [6, 7]);
    assert_eq!(shown(&machine)[6..8], [255, 128 + 3]);
    let left = (-1_i32).cast_unsigned();
    assert_eq!(
        machine.send(MOVE_CURSOR, &[0, left, 0, 0, 0, 0, 0, 0]),
        DONE
    );
    assert_eq!(shown(&machine)[..2], [128, 1]);
    assert_eq!(machine.gpu.pointer().unwrap().hot_spot(), (1, 2));
    assert_eq!(machine.send(UPDATE_CURSOR, &[0; 8]), DONE);
    assert_eq!(machine.gpu.pointer(), None);
}

#[test]
fn disabled_scanout_keeps_last_frame() {
    let memory = memory();
    let mut machine = Machine::new(&memory);
    assert_eq!(machine.gpu.last_picture(), None);
    for off in [
        |machine: &mut Machine<'_>| machine.send(SET_SCANOUT, &[0; 6]),
        |machine: &mut Machine<'_>| machine.send(UNREF, &[7, 0]),
        |machine: &mut Machine<'_>| {
            machine.gpu.reset();
            DONE
        },
    ] {
        machine.send(UNREF, &[7, 0]);
        machine.draw(7);
        machine.send(SET_SCANOUT, &[0, 0, 4, 3, 0, 7]);
        machine.send(TRANSFER, &[0, 0, 4, 3, 0, 0, 7, 0]);
        let shown = machine.gpu.picture();
        assert_eq!(off(&mut machine), DONE);
        assert_eq!(machine.gpu.picture(), None);
        assert_eq!(machine.gpu.last_picture(), shown);
    }
}

#[test]
fn invalid_requests_get_errors() {
    let memory = memory();
    let mut machine = Machine::new(&memory);
    machine.draw(7);
    let many = u32::try_from(MEMORY_MAX / 4 / 4096).unwrap();
    for (kind, fields, error) in [
        (CREATE, &[7, B8G8R8X8, 1, 1][..], RESOURCE_ID),
        (CREATE, &[0, B8G8R8X8, 1, 1], RESOURCE_ID),
        (CREATE, &[8, 5, 1, 1], PARAMETER),
        (CREATE, &[8, B8G8R8X8, 1, 0], PARAMETER),
        (CREATE, &[8, B8G8R8X8], PARAMETER),
        (CREATE, &[8, B8G8R8X8, 4096, many], OUT_OF_MEMORY),
        (CREATE, &[8, B8G8R8X8, u32::MAX, u32::MAX], OUT_OF_MEMORY),
        (UNREF, &[8, 0], RESOURCE_ID),
        (ATTACH, &[7, 1, 0, 0, 4, 0], UNSPECIFIED),
        (ATTACH, &[8, 1, 0, 0, 4, 0], RESOURCE_ID),
        (DETACH, &[8, 0], RESOURCE_ID),
        (SET_SCANOUT, &[0, 0, 4, 3, 1, 7], SCANOUT_ID),
        (SET_SCANOUT, &[0, 0, 5, 3, 0, 7], PARAMETER),
        (SET_SCANOUT, &[0, 0, 0, 3, 0, 7], PARAMETER),
        (SET_SCANOUT, &[0, 0, 4, 3, 0, 8], RESOURCE_ID),
        (TRANSFER, &[u32::MAX, 0, 4, 3, 0, 0, 7, 0], PARAMETER),
        (TRANSFER, &[0, 0, 2, 3, u32::MAX, u32::MAX, 7, 0], PARAMETER),
        (FLUSH, &[0, 3, 4, 1, 7, 0], PARAMETER),
        (UPDATE_CURSOR, &[0, 0, 0, 0, 7, 0, 0, 0], PARAMETER),
        (MOVE_CURSOR, &[3, 0, 0, 0], SCANOUT_ID),
        (GET_EDID, &[1, 0], SCANOUT_ID),
        // `GET_CAPSET_INFO` is rejected, because capability sets exist only for 3D.
        (0x108, &[0, 0], UNSPECIFIED),
        (0xffff, &[], UNSPECIFIED),
    ] {
        assert_eq!(machine.send(kind, fields), error, "{kind:#x} {fields:?}");
    }
    assert!(machine.ask(&[CREATE, 0]).is_empty(), "that is no request");

    assert_eq!(machine.send(DETACH, &[7, 0]), DONE);
    let transfer = [0, 0, 4, 3, 0, 0, 7, 0];
    assert_eq!(machine.send(TRANSFER, &transfer), UNSPECIFIED);
    for (pieces, error) in [
        (&[7, 2, 0, 0, 4, 0][..], PARAMETER),
        (&[7, 1, u32::MAX, u32::MAX, 4, 0], PARAMETER),
        (&[7, ENTRIES_MAX + 1], OUT_OF_MEMORY),
        (&[7, 1, 1 << 20, 0, 4, 0], DONE),
    ] {
        assert_eq!(machine.send(ATTACH, pieces), error, "{pieces:?}");
    }
    assert_eq!(machine.send(TRANSFER, &transfer), UNSPECIFIED, "no memory");
}

#[test]
fn creating_more_than_the_maximum_number_of_resources_fails() {
    let memory = memory();
    let mut machine = Machine::new(&memory);
    let most = u32::try_from(RESOURCES_MAX).unwrap();
    for id in 1..=most {
        assert_eq!(machine.send(CREATE, &[id, B8G8R8X8, 1, 1]), DONE);
    }
    let one_more = [most + 1, B8G8R8X8, 1, 1];
    assert_eq!(machine.send(CREATE, &one_more), OUT_OF_MEMORY);
    assert_eq!(machine.send(UNREF, &[5, 0]), DONE);
    assert_eq!(machine.send(CREATE, &one_more), DONE);
}

#[test]
fn response_echoes_fence() {
    let memory = memory();
    let mut machine = Machine::new(&memory);
    let answer = machine.ask(&[CREATE, 1, 77, 3, 5, 0, 9, B8G8R8X8, 1, 1]);
    assert_eq!(answer, [DONE, 1, 77, 3, 5, 0]);
    let answer = machine.ask(&[CREATE, 0, 77, 3, 5, 0, 9, B8G8R8X8, 1, 1]);
    assert_eq!(answer, [RESOURCE_ID, 0, 0, 0, 0, 0]);
}

#[test]
fn display_info_and_edid_describe_the_monitor() {
    let memory = memory();
    let mut machine = Machine::new(&memory);
    let info = machine.ask(&[GET_DISPLAY_INFO, 0, 0, 0, 0, 0]);
    assert_eq!(info.len(), 6 + 16 * 6);
    assert_eq!(info[6..18], [0, 0, 800, 600, 1, 0, 0, 0, 0, 0, 0, 0]);
    let edid = machine.ask(&[GET_EDID, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!((edid[0], edid[6], edid.len()), (0x1104, 128, 8 + 256));
    let block: Vec<u8> = edid[8..40]
        .iter()
        .flat_map(|word| word.to_le_bytes())
        .collect();
    let sum = block.iter().fold(0_u8, |sum, byte| sum.wrapping_add(*byte));
    assert_eq!(sum, 0);
    let side = |low: usize, high: usize| u16::from(block[low]) | u16::from(block[high] >> 4) << 8;
    assert_eq!((side(56, 58), side(59, 61)), (800, 600));

    let config = |machine: &Machine<'_>| {
        let mut config = [7; 18];
        machine.gpu.read_config(0, &mut config);
        config
    };
    assert_eq!(config(&machine)[..9], [0, 0, 0, 0, 0, 0, 0, 0, 1]);
    machine.gpu.set_monitor(1024, 768);
    assert!(Device::<()>::take_configuration_change(&mut machine.gpu));
    assert_eq!(config(&machine)[0], 1);
    machine.gpu.write_config(4, &[1, 0, 0, 0]);
    machine.gpu.write_config(u64::MAX, &[1, 0]);
    assert_eq!(config(&machine)[0], 0);
    let info = machine.ask(&[GET_DISPLAY_INFO, 0, 0, 0, 0, 0]);
    assert_eq!(info[8..10], [1024, 768]);
}

#[test]
fn restore_resumes_and_rejects_forged_state() {
    let memory = memory();
    let mut machine = Machine::new(&memory);
    machine.draw(7);
    machine.send(SET_SCANOUT, &[0, 0, 4, 3, 0, 7]);
    machine.send(TRANSFER, &[0, 0, 4, 2, 0, 0, 7, 0]);
    let json = serde_json::to_string(&machine.gpu.state()).unwrap();
    let mut other = Machine::new(&memory);
    other
        .gpu
        .restore(serde_json::from_str(&json).unwrap())
        .unwrap();
    assert_eq!(other.gpu.state(), machine.gpu.state());
    assert_eq!(other.gpu.picture(), machine.gpu.picture());
    assert_eq!(other.send(TRANSFER, &[0, 0, 4, 3, 0, 0, 7, 0]), DONE);
    assert_eq!(other.blue(), [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11]);

    for (field, forged) in [
        (
            r#""width":4,"height":3,"pix"#,
            r#""width":4,"height":9,"pix"#,
        ),
        (r#""monitor":[800"#, r#""monitor":[8"#),
        (r#""shown":[7"#, r#""shown":[6"#),
        (r#""before":20"#, r#""before":4000"#),
    ] {
        assert!(json.contains(field), "{field} is in {json}");
        let forged = serde_json::from_str(&json.replace(field, forged)).unwrap();
        let refused = other.gpu.restore(forged);
        assert!(
            matches!(refused, Err(InvalidState::Field { .. })),
            "{refused:?}"
        );
    }
    let mut simple = VirtioGpu::new(GpuFeatures::VERSION_1, 800, 600);
    let refused = simple.restore(machine.gpu.state());
    let GpuFeatures(features) = machine.gpu.features();
    assert_eq!(refused, Err(InvalidState::Features { features }));
}

const GET_DISPLAY_INFO: u32 = 0x100;
const CREATE: u32 = 0x101;
const UNREF: u32 = 0x102;
const SET_SCANOUT: u32 = 0x103;
const FLUSH: u32 = 0x104;
const TRANSFER: u32 = 0x105;
const ATTACH: u32 = 0x106;
const DETACH: u32 = 0x107;
const GET_EDID: u32 = 0x10a;
const UPDATE_CURSOR: u32 = 0x300;
const MOVE_CURSOR: u32 = 0x301;
const B8G8R8X8: u32 = 2;
const DONE: u32 = 0x1100;
const UNSPECIFIED: u32 = 0x1200;
const OUT_OF_MEMORY: u32 = 0x1201;
const SCANOUT_ID: u32 = 0x1202;
const RESOURCE_ID: u32 = 0x1203;
const PARAMETER: u32 = 0x1205;
