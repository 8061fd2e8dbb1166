//! The value of `--gpu`.

use std::fmt;

use machine::devices::virtio_gpu::VirtioGpu;

/// A display size in pixels, written `1024x768`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Resolution {
    pub(crate) width: u16,
    pub(crate) height: u16,
}

pub(super) fn parse_resolution(text: &str) -> Result<Resolution, String> {
    let sides = text.split_once('x').and_then(|(width, height)| {
        let (width, height) = (width.parse().ok()?, height.parse().ok()?);
        let can_be = [width, height]
            .iter()
            .all(|side| VirtioGpu::SIDES.contains(side));
        can_be.then_some(Resolution { width, height })
    });
    sides.ok_or_else(|| {
        let (least, most) = (VirtioGpu::SIDES.start(), VirtioGpu::SIDES.end());
        format!("width and height in pixels, {least} to {most} each, such as 1920x1080")
    })
}

impl fmt::Display for Resolution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}x{}", self.width, self.height)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_resolution() {
        let text = |text: &str| parse_resolution(text).map(|resolution| resolution.to_string());
        assert_eq!(text("1920x1080"), Ok("1920x1080".to_owned()));
        for wrong in [
            "",
            "1920",
            "1920x",
            "1920x1080x32",
            "9999x768",
            "0x0",
            "-5x80",
        ] {
            assert!(text(wrong).unwrap_err().contains("1920x1080"), "{wrong}");
        }
    }
}
