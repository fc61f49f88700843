//! A [`Medium`] that the kernel mounts (FUSE). The kernel caches nothing of it, so each call of a member arrives here.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    sync::{Arc, Mutex, MutexGuard},
    thread,
    time::{Duration, UNIX_EPOCH},
};

use fuser::{
    Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner,
    Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry,
    ReplyOpen, ReplyStatfs, ReplyWrite, Request, SecurityContext, SetAttr, WriteFlags,
};

use super::{
    DiskFault,
    medium::{Inode, Medium},
};

const BLOCK: u32 = 4_096;
/// Reported capacity: 1 GiB.
const BLOCKS: u64 = 1 << 18;
const NOT_CACHED: &Duration = &Duration::ZERO;

pub(super) struct State {
    pub(super) medium: Medium,
    pub(super) fault: Option<DiskFault>,
    /// Each directory's entries when it was opened, by handle.
    listings: BTreeMap<u64, Vec<(OsString, Inode)>>,
}

impl State {
    fn attributes(&mut self, inode: Inode) -> FileAttr {
        let nlink = self.medium.links(inode) as u32;
        let node = self.medium.node(inode);
        let kind = if node.is_dir { FileType::Directory } else { FileType::RegularFile };
        let (ino, size, perm, [atime, mtime, ctime, crtime]) =
            (INodeNo(inode), node.length(), node.mode, [UNIX_EPOCH; 4]);
        let (blocks, blksize, [uid, gid, rdev, flags]) = (size.div_ceil(512), BLOCK, [0; 4]);
        FileAttr { ino, size, blocks, atime, mtime, ctime, crtime, kind, perm, nlink, uid, gid, rdev, blksize, flags }
    }

    /// Whether this call is one that fails.
    fn fails(&mut self) -> bool {
        let Some(DiskFault::Failing { after }) = &mut self.fault else { return false };
        *after = after.saturating_sub(1);
        *after == 0
    }

    fn is_full(&self) -> bool {
        self.fault == Some(DiskFault::Full)
    }

    fn is_nonempty(&self, dir: INodeNo, name: &OsStr) -> bool {
        self.medium.find(dir.0, name).is_some_and(|inode| !self.medium.list(inode).is_empty())
    }
}

/// The FUSE file system. Clones share state.
#[derive(Clone)]
pub(super) struct Shim(Arc<Mutex<State>>);

impl Shim {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(State { medium: Medium::new(), fault: None, listings: BTreeMap::new() })))
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("the lock is not poisoned")
    }

    fn sync(&self, inode: Inode, reply: ReplyEmpty) {
        let mut state = self.state();
        if state.fails() {
            state.medium.node(inode).fail_to_sync();
            return reply.error(Errno::EIO);
        }
        if state.fault == Some(DiskFault::Off) {
            return reply.error(Errno::EIO);
        }
        let node = state.medium.node(inode);
        if node.is_dir {
            state.medium.sync_names();
        } else {
            node.sync();
        }
        reply.ok();
    }
}

impl Filesystem for Shim {
    fn lookup(&self, _: &Request, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let mut state = self.state();
        match state.medium.find(dir.0, name) {
            Some(inode) => reply.entry(NOT_CACHED, &state.attributes(inode), Generation(0)),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(NOT_CACHED, &self.state().attributes(inode.0));
    }

    fn setattr(&self, _: &Request, inode: INodeNo, changes: SetAttr, _: Option<FileHandle>, _: bool, reply: ReplyAttr) {
        let mut state = self.state();
        let node = state.medium.node(inode.0);
        node.mode = changes.mode.map_or(node.mode, |mode| mode.bits());
        node.resize(changes.size.unwrap_or(node.length()));
        reply.attr(NOT_CACHED, &state.attributes(inode.0));
    }

    fn mkdir(
        &self,
        _: &Request,
        dir: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let mut state = self.state();
        if state.is_full() {
            return reply.error(Errno::ENOSPC);
        }
        let inode = state.medium.make(dir.0, name, true, mode.bits());
        reply.entry(NOT_CACHED, &state.attributes(inode), Generation(0));
    }

    fn create(
        &self,
        _: &Request,
        dir: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let mut state = self.state();
        let inode = state.medium.make(dir.0, name, false, mode.bits());
        reply.created(NOT_CACHED, &state.attributes(inode), Generation(0), FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn link(&self, _: &Request, inode: INodeNo, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let mut state = self.state();
        state.medium.link(dir.0, name, inode.0);
        reply.entry(NOT_CACHED, &state.attributes(inode.0), Generation(0));
    }

    fn unlink(&self, _: &Request, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let mut state = self.state();
        if state.is_nonempty(dir, name) {
            return reply.error(Errno::ENOTEMPTY);
        }
        state.medium.rename(dir.0, name, None);
        reply.ok();
    }

    fn rmdir(&self, request: &Request, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.unlink(request, dir, name, reply);
    }

    fn rename(
        &self,
        _: &Request,
        dir: INodeNo,
        name: &OsStr,
        to: INodeNo,
        new_name: &OsStr,
        _: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let mut state = self.state();
        if state.is_nonempty(to, new_name) {
            return reply.error(Errno::ENOTEMPTY);
        }
        state.medium.rename(dir.0, name, Some((to.0, new_name)));
        reply.ok();
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        max: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        reply.data(&self.state().medium.node(inode.0).read(offset, max.into()));
    }

    fn write(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        bytes: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let mut state = self.state();
        if state.is_full() && offset + bytes.len() as u64 > state.medium.node(inode.0).length() {
            return reply.error(Errno::ENOSPC);
        }
        if state.fails() {
            // A failed write may still be partly applied.
            state.medium.node(inode.0).write(offset, &bytes[..bytes.len() / 2]);
            return reply.error(Errno::EIO);
        }
        state.medium.node(inode.0).write(offset, bytes);
        reply.written(bytes.len() as u32);
    }

    fn fallocate(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let mut state = self.state();
        if state.is_full() {
            return reply.error(Errno::ENOSPC);
        }
        // The other modes that members use keep the size and only affect space past the end.
        if mode.is_empty() {
            let node = state.medium.node(inode.0);
            node.resize(node.length().max(offset + length));
        }
        reply.ok();
    }

    fn fsync(&self, _: &Request, inode: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let fault = self.state().fault;
        let Some(DiskFault::Slow(time)) = fault else { return self.sync(inode.0, reply) };
        let shim = self.clone();
        // At most one for each thread of the member.
        thread::spawn(move || {
            thread::park_timeout(time);
            shim.sync(inode.0, reply);
        });
    }

    fn fsyncdir(&self, request: &Request, inode: INodeNo, handle: FileHandle, data: bool, reply: ReplyEmpty) {
        self.fsync(request, inode, handle, data, reply);
    }

    fn opendir(&self, _: &Request, inode: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        let mut state = self.state();
        let handle = state.listings.last_key_value().map_or(1, |(last, _)| last + 1);
        let listing = state.medium.list(inode.0);
        state.listings.insert(handle, listing);
        reply.opened(FileHandle(handle), FopenFlags::empty());
    }

    fn readdir(&self, _: &Request, _: INodeNo, handle: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let mut state = self.state();
        for (next, (name, inode)) in (1..).zip(state.listings[&handle.0].clone()).skip(offset as usize) {
            if reply.add(INodeNo(inode), next, state.attributes(inode).kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn releasedir(&self, _: &Request, _: INodeNo, handle: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.state().listings.remove(&handle.0);
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let free = if self.state().is_full() { 0 } else { BLOCKS };
        reply.statfs(BLOCKS, free, free, BLOCKS, free, BLOCK, 255, BLOCK);
    }
}
