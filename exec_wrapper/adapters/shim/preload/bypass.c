/* Programs that make their own system calls: static ones, and those in Go. The supervisor guards their files, but a
 * replaceable server has none. If a request starts such a program, the kernel lets it write only to the places that
 * agreed/unreplicated.c allows by their paths. Other writes fail with EACCES.
 *
 * Source: landlock(7), elf(5).
 */

enum { CREATE_RULESET = 444, ADD_RULE, RESTRICT_SELF, ASK_FOR_VERSION = 1, RULE_FOR_PATH = 1 };
enum { WRITE_FILE = 1 << 1, REMOVE_FILE = 1 << 5, MAKE_FILE = 1 << 8, MAKE_LINK = 1 << 12, MOVE = 1 << 13, TRUNCATE = 1 << 14 };
#define ELF_HEAD_BYTES 8192

/* As `ignores_preloading` in __init__.py. */
static bool bypasses_shim(const char *path) {
    union { Elf64_Ehdr elf; char bytes[ELF_HEAD_BYTES]; } head;
    long fd = bare_call(SYS_openat, AT_FDCWD, (long)path, O_RDONLY | O_CLOEXEC | O_NONBLOCK, 0, 0, 0);
    if (fd < 0) return false;
    long size = bare_call(SYS_read, fd, (long)&head, sizeof head, 0, 0, 0);
    bare_call(SYS_close, fd, 0, 0, 0, 0, 0);
    if (size < (long)sizeof head.elf || memcmp(&head, "\177ELF\2", 5) || strstr(path, "/ld-")) return false;
    if (memmem(&head, size, "\4\0\0\0Go\0\0", 8)) return true;
    for (size_t at = head.elf.e_phoff, left = head.elf.e_phnum; left && at < size - sizeof(Elf64_Phdr); left--, at += sizeof(Elf64_Phdr))
        if (!memcmp(head.bytes + at, &(Elf64_Word){PT_INTERP}, sizeof(Elf64_Word))) return false;
    return true;
}

/* With `searches`, the name is looked up as execvp(3) does. */
static bool needs_confinement(const char *name, bool searches) {
    if (is_daemon() || !guards_files()) return false;
    if (!searches || strchr(name, '/')) return bypasses_shim(name);
    char path[PATH_MAX];
    for (const char *directory = getenv("PATH") ?: "/bin:/usr/bin", *end;; directory = end + 1) {
        end = strchrnul(directory, ':');
        snprintf(path, sizeof path, "%.*s%s%s", (int)(end - directory), directory, end == directory ? "" : "/", name);
        if (!bare_call(SYS_faccessat, AT_FDCWD, (long)path, X_OK, 0, 0, 0)) return bypasses_shim(path);
        if (!*end) return false;
    }
}

/* A rule needs a directory that exists. For a file or a name with `*`, this takes the directory that would have it. */
static void allow_writes(long rules, uint64_t rights, const char *pattern) {
    char path[PATH_MAX];
    size_t size = strcspn(pattern, "*!");
    snprintf(path, sizeof path, "%.*s", (int)size, pattern);
    long fd = pattern[size] == '*' ? -1 : bare_call(SYS_openat, AT_FDCWD, (long)path, O_PATH | O_DIRECTORY | O_CLOEXEC, 0, 0, 0);
    char *slash = strrchr(path, '/');
    if (fd < 0 && slash) *slash = 0, fd = bare_call(SYS_openat, AT_FDCWD, (long)path, O_PATH | O_DIRECTORY | O_CLOEXEC, 0, 0, 0);
    if (fd < 0) return;
    struct __attribute__((packed)) { uint64_t rights; int32_t fd; } rule = {rights, fd};
    bare_call(ADD_RULE, rules, RULE_FOR_PATH, (long)&rule, 0, 0, 0);
    bare_call(SYS_close, fd, 0, 0, 0, 0, 0);
}

/* Restricts the calling thread and its future children, if the kernel has Landlock. This may run after vfork(). */
static void confine_writes(void) {
    /* With the slash, a missing one does not stand for its parent. */
    static const char *const disposable[] = {"/tmp/", "/var/tmp/", "/run/", "/dev/", "/proc/", "/var/log/", "/var/cache/"};
    long version = bare_call(CREATE_RULESET, 0, 0, ASK_FOR_VERSION, 0, 0, 0);
    uint64_t rights = WRITE_FILE | REMOVE_FILE | MAKE_FILE | MAKE_LINK | (version > 1 ? MOVE : 0) | (version > 2 ? TRUNCATE : 0);
    long rules = bare_call(CREATE_RULESET, (long)&rights, sizeof rights, 0, 0, 0, 0);
    if (rules < 0) return;
    for (size_t at = 0; at < sizeof disposable / sizeof *disposable; at++) allow_writes(rules, rights, disposable[at]);
    for (const char *own = page->stores; *own; own += strlen(own) + 1) allow_writes(rules, rights, own);
    for (const char *own = page->excluded_paths; *own; own += strlen(own) + 1) allow_writes(rules, rights, own);
    if (settings[1]) allow_writes(rules, rights, strchr(settings[1], '=') + 1); /* Its children may load the shim. */
    char cache[PATH_MAX];
    snprintf(cache, sizeof cache, "%s/.cache/", getenv("HOME") ?: "");
    allow_writes(rules, rights, cache);
    bare_call(SYS_prctl, PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0, 0);
    bare_call(RESTRICT_SELF, rules, 0, 0, 0, 0, 0);
    bare_call(SYS_close, rules, 0, 0, 0, 0, 0);
}

/* Call this just before the process executes a program. */
static void confine_program(const char *name, bool searches) {
    if (needs_confinement(name, searches)) confine_writes();
}

struct spawn {
    __typeof__(&posix_spawn) call;
    pid_t *pid;
    const char *path;
    const posix_spawn_file_actions_t *actions;
    const posix_spawnattr_t *attributes;
    char *const *arguments, *const *environment;
};

static int call_spawn(const struct spawn *own) {
    return own->call(own->pid, own->path, own->actions, own->attributes, own->arguments, own->environment);
}

static void *spawn_confined(void *own) { return confine_writes(), (void *)(long)call_spawn(own); }

/* Nothing of ours runs in the child of posix_spawn(), so it inherits the restriction from a thread that then ends. */
static int spawn_program(struct spawn *own, bool searches) {
    if (!needs_confinement(own->path, searches)) return call_spawn(own);
    pthread_t thread;
    void *result = NULL;
    return REAL(pthread_create)(&thread, NULL, spawn_confined, own) ?: REAL(pthread_join)(thread, &result) ?: (int)(long)result;
}
