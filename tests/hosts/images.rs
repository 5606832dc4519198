//! Saved images of running hosts, cached next to the host image under a checksum of everything that they were built from.

use super::manual::{PACKAGES, Package, previous_packages, type_page};
use super::setup;
use anyhow::Context as _;
use csv_tests::guest::rig::host_image_dir;
use csv_tests::guest::{Rig, Vm, saved};
use csv_tests::page::Step;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::PathBuf;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Image {
    /// Booted hosts without csvfs. The other images are built from this one.
    Bare,
    /// A cluster with one volume.
    Current,
    /// The same, created by the previous release.
    Previous,
}

impl Image {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Image::Bare => "setup-bare",
            Image::Current => "setup-current",
            Image::Previous => "setup-previous",
        }
    }

    fn recipe(self) -> anyhow::Result<(&'static [Package], Vec<Step>)> {
        Ok(match self {
            Image::Bare => (&[], setup::bare()),
            Image::Current => (&PACKAGES, setup::current()?),
            Image::Previous => (previous_packages(), setup::previous()?),
        })
    }

    /// Its directory, which exists only if the image is complete and up to date.
    pub(crate) fn dir(self) -> anyhow::Result<PathBuf> {
        let (root, (packages, steps)) = (host_image_dir()?, self.recipe()?);
        let mut key = DefaultHasher::new();
        (saved::fingerprint(&root)?, format!("{:?}{steps:?}", setup::bare())).hash(&mut key);
        for package in packages {
            fs::read(package.path()?)
                .with_context(|| format!("reading {}", package.variable))?
                .hash(&mut key);
        }
        Ok(root.join(self.name()).join(format!("{:016x}", key.finish())))
    }

    /// Keeps concurrent runs from building the same image.
    pub(crate) fn lock(self) -> anyhow::Result<File> {
        let file = File::create(host_image_dir()?.join(self.name()).with_extension("lock"))?;
        rustix::fs::flock(&file, rustix::fs::FlockOperation::LockExclusive)?;
        Ok(file)
    }

    /// Builds the image on a new rig, and deletes its earlier versions.
    pub(crate) fn build(self, rig: &Rig) -> anyhow::Result<()> {
        let (dir, (packages, steps)) = (self.dir()?, self.recipe()?);
        if self == Image::Bare {
            rig.guests().into_iter().try_for_each(|guest| guest.power_on(&rig.common))?;
            rig.guests().into_iter().try_for_each(Vm::wait_up)?;
        } else {
            rig.restore(&Image::Bare.dir()?)?;
        }
        packages.iter().try_for_each(|package| package.copy_to_hosts(rig))?;
        type_page(rig, &steps)?;
        if let Some(versions) = dir.parent().filter(|versions| versions.exists()) {
            fs::remove_dir_all(versions)?;
        }
        let partial = dir.with_extension("part");
        rig.save(&partial)?;
        Ok(fs::rename(partial, dir)?)
    }
}
