/* The process and the machine. */

#define PID_BASE (1 << 22) /* above the kernel's largest process id */
#define HOST_NAME "localhost"
#define KERNEL_RELEASE "5.10.0" /* an old one, so that no program relies on a missing feature */
#define MEMORY_BYTES (1L << 30)

/* Code that takes another process id for a fork, and then stops working: Ruby no longer wakes a thread that waits for a
 * child, and asyncio no longer finds its event loop. In a process that outlives requests, it gets the real id. */
static struct code { const char *symbol; uintptr_t start, end; } fork_watchers[] = {{"ruby_init"}, {"PyInit__asyncio"}};
#define FORK_WATCHERS_END (fork_watchers + sizeof fork_watchers / sizeof *fork_watchers)

/* `start` is an address; replaces it with the bounds of its segment. */
static int find_segment(struct dl_phdr_info *library, size_t size, void *pointer) {
    struct code *code = pointer;
    for (int index = 0; index < library->dlpi_phnum; index++) {
        const ElfW(Phdr) *segment = library->dlpi_phdr + index;
        uintptr_t start = library->dlpi_addr + segment->p_vaddr, end = start + segment->p_memsz;
        if (segment->p_type == PT_LOAD && start <= code->start && code->start < end)
            return code->start = start, code->end = end, 1;
    }
    return 0;
}

static void find_fork_watchers(void *library) {
    for (struct code *code = fork_watchers; code < FORK_WATCHERS_END; code++)
        if (!code->end && (code->start = (uintptr_t)dlsym(library, code->symbol))) dl_iterate_phdr(find_segment, code);
}

static pid_t agreed_pid(void) { return PID_BASE + page->pid_offset + process.number; }

/* The id follows the request's seed, so that names which contain it are equal on all replicas and differ over time. */
pid_t getpid(void) {
    uintptr_t caller = (uintptr_t)__builtin_return_address(0);
    if (!has_joined()) return REAL(getpid)(); /* A daemon has a namespace with equal ids on all replicas. */
    for (struct code *code = fork_watchers; code < FORK_WATCHERS_END && !process.number; code++)
        if (code->start <= caller && caller < code->end) return REAL(getpid)();
    return agreed_pid();
}

/* Before coreutils 9, these two mix their parent's id into their random bytes. Other programs watch or signal it. */
pid_t getppid(void) {
    const char *name = program_invocation_short_name;
    return in_application() && (!strcmp(name, "mktemp") || !strcmp(name, "shuf")) ? PID_BASE : REAL(getppid)();
}

int kill(pid_t pid, int number) {
    list_signal(pid, number);
    return REAL(kill)(in_application() && pid == agreed_pid() ? REAL(getpid)() : pid, number);
}

int uname(struct utsname *names) {
    int result = REAL(uname)(names);
    if (!page || result) return result;
    strcpy(names->nodename, HOST_NAME);
    if (!is_database) strcpy(names->release, KERNEL_RELEASE), strcpy(names->version, "#1");
    return result;
}

int gethostname(char *name, size_t size) {
    if (!page || size < sizeof HOST_NAME) return REAL(gethostname)(name, size);
    strcpy(name, HOST_NAME);
    return 0;
}

/* With one processor, programs such as git and xz also use one thread, so that their output does not vary. */
int get_nprocs(void) { return is_application() ? 1 : REAL(get_nprocs)(); }

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *set) {
    int result = REAL(sched_getaffinity)(pid >= PID_BASE ? 0 : pid, size, set);
    for (size_t number = 8 * size - 1; !result && is_application() && CPU_COUNT_S(size, set) > 1; number--)
        CPU_CLR_S(number, size, set);
    return result;
}

extern long __sysconf(int name); /* Allocators call sysconf before dlsym works. */

long sysconf(int name) {
    if (name == _SC_NPROCESSORS_ONLN && is_application()) return 1;
    if (name == _SC_PHYS_PAGES && in_application()) return MEMORY_BYTES / getpagesize();
    if (name == _SC_AVPHYS_PAGES && in_application()) return MEMORY_BYTES / 2 / getpagesize();
    return __sysconf(name);
}

int sysinfo(struct sysinfo *machine) {
    if (!in_application()) return REAL(sysinfo)(machine);
    *machine = (struct sysinfo){
        .uptime = 1, .totalram = MEMORY_BYTES, .freeram = MEMORY_BYTES / 2, .procs = 1, .mem_unit = 1};
    return 0;
}

int getloadavg(double loads[], int size) {
    int result = REAL(getloadavg)(loads, size);
    if (result > 0 && in_application()) memset(loads, 0, result * sizeof *loads);
    return result;
}
