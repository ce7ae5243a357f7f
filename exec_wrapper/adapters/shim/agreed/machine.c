/* The process and the machine. */

#define PID_BASE (1 << 22) /* above the kernel's largest process id */
#define HOST_NAME "localhost"
#define KERNEL_RELEASE "5.10.0" /* an old one, so that no program relies on a missing feature */
#define MEMORY_BYTES (1L << 30)

static const struct sysinfo agreed_machine = {
    .uptime = 1, .totalram = MEMORY_BYTES, .freeram = MEMORY_BYTES / 2, .procs = 1, .mem_unit = 1};

/* The id follows the request's seed, so that names which contain it are equal on all replicas and differ over time.
 * `number` counts the processes that the request has started, and is 0 for an older one. */
static inline pid_t agreed_pid(uint32_t number) { return PID_BASE + page->pid_offset + number; }

static void rename_machine(struct utsname *names, bool hides_kernel) {
    strcpy(names->nodename, HOST_NAME);
    if (hides_kernel) strcpy(names->release, KERNEL_RELEASE), strcpy(names->version, "#1");
}

/* With one processor, programs such as git and xz also use one thread, so that their output does not vary. */
static void keep_one_processor(size_t size, cpu_set_t *set) {
    for (size_t number = 8 * size - 1; CPU_COUNT_S(size, set) > 1; number--) CPU_CLR_S(number, size, set);
}

/* Adds a process to the page's `members` or `acceptors`. */
#define LIST_PROCESS(list, counter, id) do { \
    uint32_t index = count(&page->counter); \
    if (index < sizeof page->list / sizeof *page->list) page->list[index] = id; } while (0)
