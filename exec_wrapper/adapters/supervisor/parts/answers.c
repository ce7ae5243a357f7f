/* The system calls of direct programs. Each gets the answer that the shim gives for the function of the same name. */

#define LIBRARIES_START 0x6a0000000000 /* Linux maps a program below this address, and its libraries above. */
#define GO_STREAM_MARK 0x53505253      /* see go/patching.py */
#define DRAW_BYTES_MAX (32 << 20)      /* as in the kernel */
#define LISTINGS_MAX 512
#define KEPT_LISTINGS 2  /* after their end, for seekdir() */
#define POSITION_BITS 22 /* Some file systems have offsets of 31 bits. */
#define END_OF_LISTING ((1 << POSITION_BITS) - 1)
#define CREATES (O_CREAT | O_TRUNC | (O_TMPFILE & ~O_DIRECTORY))

static const int direct_calls[] = {
    SYS_read, SYS_write, SYS_getrandom, SYS_newfstatat, SYS_fstat, SYS_stat, SYS_lstat, STATX, SYS_statfs, SYS_fstatfs,
    SYS_getdents64, SYS_writev, SYS_pwrite64, SYS_pwritev, SYS_pwritev2, SYS_sendfile, SYS_splice, SYS_copy_file_range,
    SYS_ftruncate, SYS_fallocate, SYS_truncate, SYS_creat, SYS_utimensat, SYS_futimesat, SYS_utimes, SYS_utime,
    SYS_uname, SYS_sched_getaffinity, SYS_sysinfo,
    SYS_getrusage, SYS_accept, SYS_accept4, SYS_connect, SYS_bind, SYS_mkdir, SYS_mkdirat, SYS_rename,
    SYS_renameat, SYS_renameat2, SYS_link, SYS_linkat, SYS_symlink, SYS_symlinkat, SYS_unlink, SYS_unlinkat, SYS_mprotect};

enum verdict { PASSED, CHANGED, AMENDED }; /* the last is left to `end_direct_call` */

static bool is_direct(struct thread *one, const struct user_regs_struct *call) {
    return call->rip < LIBRARIES_START && program_of(caller = one)->kept;
}

/* Returns the caller's text, or an empty one for a null pointer. The next call overwrites it. */
static const char *text_at(uint64_t address) {
    static char text[PATH_MAX];
    size_t size = 4096 - address % 4096;
    if (!address || !read_memory(caller, address, text, size)) return "";
    if (!memchr(text, 0, size)) read_memory(caller, address + size, text + size, sizeof text - size);
    return text[sizeof text - 1] = 0, text;
}

/* Changes a structure that the kernel has written for the caller. `value` points to a copy. */
#define AMEND(type, address, change) do { \
    type copy, *value = &copy; \
    if (read_memory(caller, address, value, sizeof copy)) { change; write_memory(caller, address, value, sizeof copy); } \
    } while (0)

/* ---- Randomness ---- */

static bool answer_draw(struct user_regs_struct *call, uint32_t stream, uint64_t address, size_t size) {
    char *data = malloc(size = size < DRAW_BYTES_MAX ? size : DRAW_BYTES_MAX);
    if (!data) fail("malloc");
    draw_from(stream, data, size);
    long result = address || !size ? write_memory(caller, address, data, size) : -EFAULT;
    return free(data), answer(call, result ?: (long)size);
}

/* ---- Files ---- */

static void report_write(const char *link) {
    char path[PATH_MAX];
    if (in_request() || !read_inner_link(link, path) || !is_in_store(path)) return;
    sscanf(text_of(caller->status_file), "Name: %31[^\n]", page->stray_program);
    __atomic_store_n(&page->stray_pid, caller->process, __ATOMIC_SEQ_CST);
}

/* The last three have set times: that of modification to "now" or to another time, or at most that of access. */
enum change { WRITTEN, CREATED, TOUCHED, DATED, ACCESSED };

/* Gives a file the times that the shim would give it. */
static void stamp(int directory, const char *path, int flags, enum change change) {
    struct stat status;
    struct timespec times[2] = {{0, UTIME_OMIT}, file_time()};
    int file = *path ? open_path(directory, path, flags) : -1;
    const char *link = *path ? own_link_to(file) : link_to(directory);
    report_write(link);
    if (in_request() && (change == WRITTEN || !stat(link, &status))) {
        if (change == DATED) times[1] = (struct timespec){status.st_mtime, status.st_mtim.tv_nsec / 1000 * 1000};
        if (change == ACCESSED) times[1].tv_nsec = UTIME_OMIT;
        if (change == CREATED && !is_marked(&status)) choose_first_times(times);
        if (change >= TOUCHED) status.st_atim = caller->former_access, keep_mark(&status, times);
        utimensat(AT_FDCWD, link, times, 0);
    }
    if (file >= 0) close(file);
}

/* Returns the descriptor to which a call writes, or -1. */
static int written_by(const struct user_regs_struct *call) {
    switch (call->orig_rax) {
    case SYS_write: case SYS_writev: case SYS_pwrite64: case SYS_pwritev: case SYS_pwritev2: case SYS_sendfile:
    case SYS_ftruncate: case SYS_fallocate:
        return call->rdi;
    case SYS_splice: case SYS_copy_file_range: return call->rdx;
    }
    return -1;
}

static enum verdict begin_open(int directory, uint64_t path, int flags) {
    int file = flags & O_CREAT && !(flags & O_EXCL) ? open_path(directory, text_at(path), 0) : -1;
    caller->creates_file = flags & CREATES & ~O_TRUNC && file < 0;
    if (file >= 0) close(file);
    return caller->creates_file || flags & O_TRUNC ? AMENDED : PASSED;
}

static bool is_guarded_caller(void) { return in_request(); }

static bool find_status(int directory, const char *path, int flags, struct stat *status) {
    if (!*path) return !stat(link_to(directory), status);
    int file = open_path(directory, path, flags);
    bool is_known = file >= 0 && !fstat(file, status);
    return close(file), is_known;
}

static enum verdict note_former_access(int directory, uint64_t path, int flags) {
    struct stat status;
    caller->former_access = find_status(directory, text_at(path), flags, &status) ? status.st_atim : (struct timespec){0};
    return AMENDED;
}

static bool refuses_direct_rename(int from_directory, uint64_t from_address, int to_directory, uint64_t to_address) {
    char from[PATH_MAX];
    strcpy(from, text_at(from_address));
    caller->renames_log = is_older_log(from_directory, from);
    return refuses_rename(from_directory, from, to_directory, text_at(to_address));
}

/* See unreplicated.c. */
static bool refuses_call(const struct user_regs_struct *call) {
    if (!guards_files()) return false;
    switch (call->orig_rax) {
    case SYS_open: return refuses_open(AT_FDCWD, text_at(call->rdi), call->rsi);
    case SYS_openat: return refuses_open(call->rdi, text_at(call->rsi), call->rdx);
    case SYS_creat: case SYS_truncate: return refuses_change(AT_FDCWD, text_at(call->rdi), 0);
    case SYS_unlink: return refuses_change(AT_FDCWD, text_at(call->rdi), AT_SYMLINK_NOFOLLOW);
    case SYS_unlinkat: return refuses_change(call->rdi, text_at(call->rsi), AT_SYMLINK_NOFOLLOW);
    case SYS_rename: return refuses_direct_rename(AT_FDCWD, call->rdi, AT_FDCWD, call->rsi);
    case SYS_renameat: case SYS_renameat2: return refuses_direct_rename(call->rdi, call->rsi, call->rdx, call->r10);
    case SYS_mmap: return call->rdx & PROT_WRITE && !(call->r10 & MAP_ANONYMOUS) && refuses_change(call->r8, "", 0);
    }
    return written_by(call) >= 0 && refuses_change(written_by(call), "", 0);
}

static bool refuses_direct_protection(const struct user_regs_struct *call) {
    char maps[32];
    sprintf(maps, "/proc/%d/maps", caller->id);
    return call->rdx & PROT_WRITE && refuses_protection(open(maps, O_RDONLY | O_CLOEXEC), call->rdi, call->rsi);
}

static void note_new_name(int directory, const char *path, bool may_be_log) {
    note_new_file(directory, path, may_be_log);
    tick_for_name(directory, path);
}

static void end_open(int file, int flags) {
    stamp(file, "", 0, caller->creates_file ? CREATED : WRITTEN);
    note_new_name(file, "", flags & O_APPEND);
}

static void note_arrival(enum place former, int directory, const char *path) {
    int file = has_entered(former, directory, path) ? open_path(directory, path, AT_SYMLINK_NOFOLLOW) : -1;
    if (file >= 0) renew_births(AT_FDCWD, own_link_to(file), 0), close(file);
}

static void end_rename_or_link(int directory, const char *path, bool may_be_log) {
    note_arrival(caller->former_place, directory, path);
    note_new_name(directory, path, may_be_log);
}

static void end_exchange(const struct user_regs_struct *call) {
    enum place former = place_of(call->rdx, text_at(call->r10), AT_SYMLINK_NOFOLLOW);
    note_arrival(former, call->rdi, text_at(call->rsi));
}

static void amend_statx(struct statx *given, int directory, const char *path, int flags) {
    struct stat status = {
        .st_dev = makedev(given->stx_dev_major, given->stx_dev_minor), .st_ino = given->stx_ino, .st_nlink = given->stx_nlink,
        .st_mode = given->stx_mode, .st_uid = given->stx_uid, .st_gid = given->stx_gid, .st_size = given->stx_size,
        .st_rdev = makedev(given->stx_rdev_major, given->stx_rdev_minor), .st_blksize = given->stx_blksize,
        .st_blocks = given->stx_blocks, .st_mtim = {given->stx_mtime.tv_sec, given->stx_mtime.tv_nsec},
        .st_ctim = {given->stx_ctime.tv_sec, given->stx_ctime.tv_nsec}, .st_atim = {given->stx_atime.tv_sec, given->stx_atime.tv_nsec}};
    if (~given->stx_mask & STATX_BASIC_STATS) find_status(directory, path, flags, &status); /* Linux omits times that were not asked for. */
    *given = canonical_statx(&status, directory, path, flags);
}

/* A directory is read at once. Its file offset then says which listing it has, and how far the caller is in that. */
static struct listing {
    dev_t device; ino_t inode;
    struct dirent *entries; size_t size;
    pid_t reader; int descriptor; /* no reader once all entries are read */
} listings[LISTINGS_MAX];

static long read_listing(struct listing *listing, int file, const struct stat *status, int descriptor) {
    static _Alignas(struct dirent) char data[1 << 15];
    size_t capacity = 0;
    long size = 0;
    free(listing->entries), *listing = (struct listing){0};
    while (size >= 0 && (size = syscall(SYS_getdents64, file, data, sizeof data)) > 0)
        for (struct dirent *entry = (void *)data; (char *)entry < data + size; entry = (void *)entry + entry->d_reclen) {
            if (listing->size == capacity) listing->entries = realloc(listing->entries, (capacity = 2 * capacity + 16) * sizeof *entry);
            if (!listing->entries) fail("malloc");
            memcpy(&listing->entries[listing->size++], entry, entry->d_reclen);
        }
    if (size < 0) return -errno;
    if (listing->size >= END_OF_LISTING) return -EOVERFLOW;
    sort_entries(listing->entries, listing->size, descriptor);
    return listing->device = status->st_dev, listing->inode = status->st_ino, 0;
}

static bool is_being_read(size_t slot) {
    struct stat status;
    int file = listings[slot].reader ? borrow(listings[slot].reader, listings[slot].descriptor) : -1;
    bool is_open = file >= 0 && !fstat(file, &status) && status.st_ino == listings[slot].inode && lseek(file, 0, SEEK_CUR) >> POSITION_BITS == slot;
    return close(file), is_open;
}

static long list_directory(int file, int descriptor, uint64_t address, size_t capacity) {
    static size_t last_slot;
    struct stat status;
    off_t offset = lseek(file, 0, SEEK_CUR);
    if (offset < 0 || fstat(file, &status) || !S_ISDIR(status.st_mode)) return offset < 0 && errno == EBADF ? -EBADF : -ENOTDIR;
    if (offset == END_OF_LISTING) return 0;
    for (size_t age = KEPT_LISTINGS; !offset && age < LISTINGS_MAX; age++) {
        size_t old = (last_slot + LISTINGS_MAX - age) % LISTINGS_MAX;
        if (listings[old].entries && !is_being_read(old)) free(listings[old].entries), listings[old] = (struct listing){0};
    }
    for (int tries = 0; !offset && is_being_read(last_slot = (last_slot + 1) % LISTINGS_MAX);)
        if (++tries == LISTINGS_MAX) return -ENFILE;
    size_t slot = offset ? (offset >> POSITION_BITS) % LISTINGS_MAX : last_slot, position = offset & END_OF_LISTING;
    struct listing *listing = listings + slot;
    bool is_known = listing->device == status.st_dev && listing->inode == status.st_ino;
    long size = !offset ? read_listing(listing, file, &status, descriptor) : is_known ? 0 : -ESTALE;
    char *data = size ? NULL : malloc(capacity = capacity < 1 << 20 ? capacity : 1 << 20);
    for (struct dirent *entry; data && position < listing->size && size + (entry = listing->entries + position)->d_reclen <= capacity;) {
        entry->d_off = slot << POSITION_BITS | ++position;
        memcpy(data + size, entry, entry->d_reclen), size += entry->d_reclen;
    }
    bool has_ended = position >= listing->size;
    long result = !data ? size ?: -ENOMEM : !size && !has_ended ? -EINVAL : write_memory(caller, address, data, size);
    if (lseek(file, result ? offset : has_ended ? END_OF_LISTING : slot << POSITION_BITS | position, SEEK_SET) < 0) result = -errno;
    if (!result) listing->reader = has_ended ? 0 : caller->process, listing->descriptor = descriptor;
    return free(data), result ?: size;
}

/* ---- Connections ---- */

/* Go has no other name for a client than its address with the port. */
static void hide_client_port(uint64_t address) {
    enum { FIRST_PORT = 49152, PORT_COUNT = 16384 };
    static unsigned client_count;
    struct { sa_family_t family; uint16_t port; } start;
    if (!address || !read_memory(caller, address, &start, sizeof start) || (start.family != AF_INET && start.family != AF_INET6)) return;
    start.port = htons(FIRST_PORT + client_count++ % PORT_COUNT);
    write_memory(caller, address, &start, sizeof start);
}

static int really_bind(int file, const struct sockaddr *address, socklen_t size) { return bind(file, address, size); }

static enum verdict begin_bind(struct user_regs_struct *call) {
    union internet_address own = {0};
    socklen_t size = (socklen_t)call->rdx < sizeof own ? call->rdx : sizeof own;
    int file = read_memory(caller, call->rsi, &own, size) ? borrow(caller->process, call->rdi) : -1;
    bool is_bound = file >= 0 && bind_to_agreed_port(file, own, size, really_bind);
    return close(file), is_bound ? answer(call, 0) : AMENDED;
}

/* The caller's address is in use, which matters only if the adapter has a part of it. */
static long bind_to_loopback(const struct user_regs_struct *call) {
    union internet_address own = {0};
    socklen_t size = (socklen_t)call->rdx < sizeof own ? call->rdx : sizeof own;
    bool is_container = variable_in(program_of(caller)->kept->variables, "SPARE_SHIM_LAUNCH=");
    int file = is_container && read_memory(caller, call->rsi, &own, size) && narrow_to_loopback(&own) ? borrow(caller->process, call->rdi) : -1;
    long result = file >= 0 && !bind(file, &own.any, size) ? 0 : -EADDRINUSE;
    return close(file), result;
}

/* ---- Dispatch ---- */

static enum verdict begin_direct_call(struct user_regs_struct *call) {
    struct sockaddr_storage to = {0};
    if (refuses_call(call)) return answer(call, -EROFS);
    if (call->orig_rax == SYS_mprotect && refuses_direct_protection(call)) return answer(call, -EACCES);
    int file = written_by(call);
    if (file >= 0) return S_ISREG(used_file.st_mode) ? AMENDED : PASSED;
    switch (call->orig_rax) {
    case SYS_read: return in_request() && is_random_file(&used_file) && answer_draw(call, call->rdx, call->rsi, call->rdx);
    case SYS_getrandom: /* In Go, each place that calls the runtime's generator has its own stream. */
        return in_request() && answer_draw(call, call->r8 == GO_STREAM_MARK ? 1u << 31 | call->r10 % 4096 : call->rsi, call->rdi, call->rsi);
    case SYS_open: return begin_open(AT_FDCWD, call->rdi, call->rsi);
    case SYS_openat: return begin_open(call->rdi, call->rsi, call->rdx);
    case SYS_creat: return begin_open(AT_FDCWD, call->rdi, O_CREAT | O_TRUNC);
    case SYS_mmap: return call->rdx & PROT_WRITE && !(call->r10 & MAP_ANONYMOUS) ? AMENDED : PASSED;
    case SYS_unlink: case SYS_unlinkat: case SYS_mprotect: return PASSED;
    case SYS_link: return caller->former_place = place_of_linked(AT_FDCWD, text_at(call->rdi), 0), AMENDED;
    case SYS_rename: return caller->former_place = place_of(AT_FDCWD, text_at(call->rdi), AT_SYMLINK_NOFOLLOW), AMENDED;
    case SYS_renameat: case SYS_renameat2: return caller->former_place = place_of(call->rdi, text_at(call->rsi), AT_SYMLINK_NOFOLLOW), AMENDED;
    case SYS_linkat: return caller->former_place = place_of_linked(call->rdi, text_at(call->rsi), call->r8), AMENDED;
    case SYS_utime: case SYS_utimes: return note_former_access(AT_FDCWD, call->rdi, 0);
    case SYS_futimesat: return note_former_access(call->rdi, call->rsi, 0);
    case SYS_utimensat: return note_former_access(call->rdi, call->rsi, call->r10);
    case SYS_getdents64:
        if ((file = borrow(caller->process, call->rdi)) < 0) return answer(call, -errno);
        answer(call, list_directory(file, call->rdi, call->rsi, (uint32_t)call->rdx));
        return close(file), CHANGED;
    case SYS_sysinfo:
        return in_request() && answer(call, write_memory(caller, call->rdi, &agreed_machine, offsetof(struct sysinfo, mem_unit) + 4));
    case SYS_getrusage: return in_request() && answer(call, write_memory(caller, call->rsi, (long[18]){0}, sizeof(long[18])));
    case SYS_bind: return begin_bind(call);
    case SYS_connect:
        if (in_request() && (socklen_t)call->rdx <= sizeof to && read_memory(caller, call->rsi, &to, (socklen_t)call->rdx))
            note_connection((struct sockaddr *)&to, call->rdx);
        return PASSED;
    }
    for (size_t at = 0; at < COUNT(direct_calls); at++)
        if (call->orig_rax == direct_calls[at]) return AMENDED;
    return PASSED;
}

/* Returns the result that the caller gets. */
static long end_direct_call(const struct user_regs_struct *call, long result) {
    struct timespec times[2] = {{0}, {0, UTIME_NOW}};
    char processors[1024], path[PATH_MAX];
    if (call->orig_rax == SYS_bind && result == -EADDRINUSE) return bind_to_loopback(call);
    if (result < 0) return result;
    if (written_by(call) >= 0 && (result || call->orig_rax == SYS_ftruncate || call->orig_rax == SYS_fallocate))
        stamp(written_by(call), "", 0, WRITTEN);
    switch (call->orig_rax) {
    case SYS_open: end_open(result, call->rsi); break;
    case SYS_openat: end_open(result, call->rdx); break;
    case SYS_creat: end_open(result, 0); break;
    case SYS_mkdir: stamp(AT_FDCWD, text_at(call->rdi), 0, CREATED), tick_for_name(AT_FDCWD, text_at(call->rdi)); break;
    case SYS_mkdirat: stamp(call->rdi, text_at(call->rsi), 0, CREATED), tick_for_name(call->rdi, text_at(call->rsi)); break;
    case SYS_symlink: note_new_name(AT_FDCWD, text_at(call->rsi), false); break;
    case SYS_symlinkat: note_new_name(call->rsi, text_at(call->rdx), false); break;
    case SYS_link: end_rename_or_link(AT_FDCWD, text_at(call->rsi), false); break;
    case SYS_linkat: end_rename_or_link(call->rdx, text_at(call->r10), false); break;
    case SYS_rename: end_rename_or_link(AT_FDCWD, text_at(call->rsi), caller->renames_log); break;
    case SYS_renameat: case SYS_renameat2:
        if (call->orig_rax == SYS_renameat2 && call->r8 & EXCHANGES) end_exchange(call);
        end_rename_or_link(call->rdx, text_at(call->r10), caller->renames_log);
        break;
    case SYS_mmap:
        if (read_inner_link(link_to(call->r8), path)) note_other_mapping(call->r8, path), note_mapping(path);
        break;
    case SYS_truncate: stamp(AT_FDCWD, text_at(call->rdi), 0, WRITTEN); break;
    case SYS_utime: case SYS_utimes: stamp(AT_FDCWD, text_at(call->rdi), 0, call->rsi ? DATED : TOUCHED); break;
    case SYS_futimesat: stamp(call->rdi, text_at(call->rsi), 0, call->rdx ? DATED : TOUCHED); break;
    case SYS_utimensat:
        if (call->rdx) read_memory(caller, call->rdx, times, sizeof times);
        stamp(call->rdi, text_at(call->rsi), call->r10, times[1].tv_nsec == UTIME_NOW ? TOUCHED : times[1].tv_nsec == UTIME_OMIT ? ACCESSED : DATED);
        break;
    case SYS_fstat: AMEND(struct stat, call->rsi, make_canonical(value, call->rdi, "", 0)); break;
    case SYS_stat: AMEND(struct stat, call->rsi, make_canonical(value, AT_FDCWD, text_at(call->rdi), 0)); break;
    case SYS_lstat: AMEND(struct stat, call->rsi, make_canonical(value, AT_FDCWD, text_at(call->rdi), AT_SYMLINK_NOFOLLOW)); break;
    case SYS_newfstatat: AMEND(struct stat, call->rdx, make_canonical(value, call->rdi, text_at(call->rsi), call->r10)); break;
    case STATX: AMEND(struct statx, call->r8, amend_statx(value, call->rdi, text_at(call->rsi), call->rdx)); break;
    case SYS_statfs: case SYS_fstatfs:
        if (in_request()) AMEND(struct statfs, call->rsi, MAKE_HALF_FULL(value));
        break;
    case SYS_uname: AMEND(struct utsname, call->rdi, rename_machine(value, true)); break;
    case SYS_sched_getaffinity:
        if (result > sizeof processors || !read_memory(caller, call->rdx, processors, result)) break;
        keep_one_processor(result, (cpu_set_t *)processors), write_memory(caller, call->rdx, processors, result);
        break;
    case SYS_accept: case SYS_accept4:
        if (program_of(caller)->is_go) hide_client_port(call->rsi);
    }
    return result;
}
