/* What a program gets when it starts. One that is static or written in Go is *direct*: it makes system calls from its own
 * code, where the shim cannot see them. The supervisor then gives it the shim's answers; see answers.c.
 */

#define GO_MARK 0x53504f47 /* in `e_flags`; see go/patching.py */
#define PAGE_ADDRESS 0x6b0000000000
#define TEXT(value) #value
#define NUMBER(value) TEXT(value)

static const char *page_path;
static struct thread *caller; /* the thread whose call is being answered */

static struct program *program_of(struct thread *one) { return &(find_thread(one->process) ?: one)->program; }

/* ---- The interface of the shim's agreed/ ---- */

static bool in_request(void) { return __atomic_load_n(&page->generation, __ATOMIC_ACQUIRE); }
static bool is_daemon(void) { return true; }
static uint32_t program_hash(void) { return program_of(caller)->hash; }
static int64_t shown_wait_ns(void) { return 0; }

static bool is_root(void) {
    if (!in_request() || caller->user_generation != page->generation) {
        int user = 1;
        sscanf(strstr(text_of(caller->status_file), "\nUid:") ?: "", " Uid: %*d %d", &user);
        caller->is_root = !user, caller->user_generation = page->generation;
    }
    return caller->is_root;
}

/* Returns our path to a descriptor of the caller, or to its working directory. The next call overwrites it. */
static const char *link_to(int descriptor) {
    static char link[48];
    sprintf(link, descriptor == AT_FDCWD ? "/proc/%d/cwd" : "/proc/%d/fd/%d", caller->id, descriptor);
    return link;
}

static const char *link_to_root(void) {
    static char link[32];
    return sprintf(link, "/proc/%d/root", caller->id), link;
}

/* Reads a link in /proc, as the caller would see it from its own root. */
static bool read_inner_link(const char *link, char path[PATH_MAX]) {
    char root[PATH_MAX];
    if (!read_link(link, path) || !read_link(link_to_root(), root)) return false;
    size_t size = root[1] ? strlen(root) : 0;
    if (size && !is_below(path, root)) return false;
    return memmove(path, path[size] ? path + size : "/", strlen(path + size) + 1 + !path[size]), true;
}

/* Opens with O_PATH what the caller has named, as for `resolve_path`. */
static int open_path(int directory, const char *path, int flags) {
    char whole[2 * PATH_MAX] = "";
    if (!*path) return open(link_to(directory), O_PATH | O_CLOEXEC);
    int own_flags = O_PATH | O_CLOEXEC | (flags & AT_SYMLINK_NOFOLLOW ? O_NOFOLLOW : 0);
    if (is_below(path, "/proc/self")) return sprintf(whole, "/proc/%d%s", caller->id, path + strlen("/proc/self")), open(whole, own_flags);
    if (*path != '/' && !read_inner_link(link_to(directory), whole)) return -1;
    strcat(strcat(whole, "/"), path);
    uint64_t how[] = {own_flags, 0, RESOLVE_IN_ROOT};
    int root = open(link_to_root(), O_PATH | O_CLOEXEC), file = -1;
    while (root >= 0 && (file = syscall(OPENAT2, root, whole, how, sizeof how)) < 0 && errno == EAGAIN) continue;
    if (file < 0 && errno == ENOSYS) fail("a static program needs Linux 5.6");
    return close(root), file;
}

static const char *own_link_to(int file) {
    static char link[32];
    return sprintf(link, "/proc/self/fd/%d", file), link;
}

static bool resolve_path(int directory, const char *path, int flags, char resolved[PATH_MAX]) {
    if (!*path) return read_inner_link(link_to(directory), resolved);
    int file = open_path(directory, path, flags);
    bool is_known = file >= 0 && read_inner_link(own_link_to(file), resolved);
    return close(file), is_known;
}

/* ---- The clock. Go reads it too often for system calls, so a direct program gets a vDSO that reads the page. ---- */

/* Its first code maps the page, and then enters the program. The words at its end are filled in for each program. */
extern const char vdso_start[], vdso_clock[], vdso_words[];
struct vdso_words { uint64_t entry, monotonic, wall, reads, wall_reads; char path[256]; };
__asm__(
    ".pushsection .rodata\n"
    "vdso_start:\n"
    "   lea vdso_words+40(%rip), %rdi; mov $2, %esi; mov $2, %eax; syscall\n" /* open for reading and writing */
    "   mov %rax, %r8; movabs $" NUMBER(PAGE_ADDRESS) ", %rdi; mov $65536, %esi; mov $3, %edx\n"
    "   mov $0x100001, %r10d; xor %r9d, %r9d; mov $9, %eax; syscall\n" /* mmap, shared and without replacing */
    "   cmp %rax, %rdi; je 1f; ud2\n"
    "1: mov %r8, %rdi; mov $3, %eax; syscall\n" /* close */
    "   xor %edx, %edx; jmp *vdso_words(%rip)\n"
    "vdso_clock:\n"
    "   mov vdso_words+24(%rip), %rax; incl (%rax); cmpl $" NUMBER(SPIN_READS) ", (%rax); jae 3f\n"
    "   mov vdso_words+8(%rip), %rax; mov (%rax), %rax; cmp $1, %edi; je 2f\n" /* CLOCK_MONOTONIC */
    "   test %edi, %edi; jne 3f; mov vdso_words+16(%rip), %rax; imul $1000, (%rax), %rax\n" /* CLOCK_REALTIME */
    "   mov vdso_words+32(%rip), %rcx; mov (%rcx), %edx; incl (%rcx); add %rdx, %rax\n" /* see the shim's ticks.c */
    "2: xor %edx, %edx; mov $1000000000, %ecx; div %rcx; mov %rax, (%rsi); mov %rdx, 8(%rsi); xor %eax, %eax; ret\n"
    "3: mov $228, %eax; syscall; ret\n"
    "vdso_words:\n"
    ".popsection");

static uint64_t mapped(const volatile void *word) { return PAGE_ADDRESS + ((const volatile char *)word - (char *)page); }

/* Overwrites the kernel's vDSO at `address`. Returns where the program must start instead of `entry`, or 0. */
static uint64_t replace_vdso(uint64_t address, uint64_t entry) {
    enum { VERSION_HASH = 0x3ae75f6 };
    struct image {
        Elf64_Ehdr head; Elf64_Phdr segments[2]; Elf64_Dyn dynamic[6]; Elf64_Sym symbols[2];
        uint32_t hash[5]; uint16_t versions[2]; Elf64_Verdef version; Elf64_Verdaux version_name; char names[32], code[512];
    };
#define AT(field) offsetof(struct image, field)
    struct image image = {
        {{0x7f, 'E', 'L', 'F', ELFCLASS64, ELFDATA2LSB, EV_CURRENT}, ET_DYN, EM_X86_64, EV_CURRENT,
         .e_phoff = AT(segments), .e_ehsize = sizeof(Elf64_Ehdr), sizeof(Elf64_Phdr), 2},
        {{PT_LOAD, PF_R | PF_X, 0, 0, 0, sizeof image, sizeof image, 4096},
         {PT_DYNAMIC, PF_R, AT(dynamic), AT(dynamic), AT(dynamic), sizeof image.dynamic, sizeof image.dynamic, 8}},
        {{DT_SYMTAB, {AT(symbols)}}, {DT_STRTAB, {AT(names)}}, {DT_HASH, {AT(hash)}},
         {DT_VERSYM, {AT(versions)}}, {DT_VERDEF, {AT(version)}}},
        {{0}, {1, ELF64_ST_INFO(STB_GLOBAL, STT_FUNC), 0, 1, AT(code) + (vdso_clock - vdso_start), 0}},
        {1, 2, 1}, {0, 2}, {1, 0, 2, 1, VERSION_HASH, sizeof image.version}, {22}, "\0__vdso_clock_gettime\0LINUX_2.6"};
    struct vdso_words words = {entry, mapped(shown_monotonic_ns), mapped(shown_wall_us), mapped(&page->clock_reads),
                               mapped(&page->wall_reads)};
    int file = strlen(page_path) < sizeof words.path ? open_path(AT_FDCWD, page_path, 0) : -1;
    if (file < 0) return 0;
    close(file), strcpy(words.path, page_path);
    memcpy(mempcpy(image.code, vdso_start, vdso_words - vdso_start), &words, sizeof words);
    for (size_t at = 0; at < sizeof image; at += sizeof(long)) {
        long word;
        memcpy(&word, (char *)&image + at, sizeof word);
        if (ptrace(PTRACE_POKETEXT, caller->id, address + at, word)) return 0;
    }
    return address + AT(code);
}

/* ---- The stack of a new program: the number of its arguments, and then three lists that end with 0. ---- */

static struct { uint64_t address, *words; size_t size; } stack;

/* These convert between an address in the program and a place in our copy. */
static char *in_copy(uint64_t address) { return (char *)stack.words + (address - stack.address); }
static uint64_t on_stack(const void *place) { return stack.address + ((uintptr_t)place - (uintptr_t)stack.words); }
static bool is_on_stack(const void *place) { return on_stack(place) - stack.address < stack.size; }

/* Reads up to the first page that is not mapped, or that belongs to the kernel. */
static bool read_stack(uint64_t address) {
    enum { STEP = 4096 };
    stack.address = address, stack.size = 0;
    for (size_t size = STEP - address % STEP;; stack.size += size, size = STEP) {
        if (!(stack.words = realloc(stack.words, stack.size + size))) fail("malloc");
        if (!read_memory(caller, address + stack.size, (char *)stack.words + stack.size, size)) return stack.size;
    }
}

static char **place_in(char *const environment[], const char *start) {
    while (*environment && strncmp(*environment, start, strlen(start))) environment++;
    return (char **)environment;
}

static const char *variable_in(char *const environment[], const char *start) { return *place_in(environment, start); }

static void remove_variable(char *environment[], const char *start) {
    for (char **place = place_in(environment, start); *place; place++) *place = place[1];
}

/* Returns what the shim would keep for the children of a program. Equal lists are shared, and none is freed. */
static const struct kept *kept_in(char *const environment[]) {
    static struct known { struct kept list; struct known *next; } *lists;
    const char *given = variable_in(environment, "SPARE_SHIM_KEEPS="), *preload = variable_in(environment, "LD_PRELOAD=");
    char *own = NULL;
    if (!given && asprintf(&own, "SPARE_SHIM_KEEPS=SPARE_SHIM_PAGE=%s\t%s\t%s", page_path, preload ?: "LD_PRELOAD=",
                           variable_in(environment, "GLIBC_TUNABLES=") ?: "GLIBC_TUNABLES=") < 0) fail("malloc");
    struct known *one = lists;
    while (one && strcmp(*one->list.variables, given ?: own)) one = one->next;
    if (!one) {
        if (!(one = calloc(1, sizeof *one)) || !read_kept(&one->list, strchr(given ?: own, '=') + 1)) fail("malloc");
        one->next = lists, lists = one;
    }
    return free(own), &one->list;
}

/* Writes the lists again with another environment, so that they end where they did. Returns their address. */
static uint64_t write_lists(size_t head_count, char *const environment[], const uint64_t *auxiliary, size_t auxiliary_count) {
    size_t count = 0, bytes = 0;
    for (; environment[count]; count++) bytes += is_on_stack(environment[count]) ? 0 : strlen(environment[count]) + 1;
    size_t word_count = head_count + count + 1 + auxiliary_count, size = word_count * sizeof(uint64_t) + bytes;
    uint64_t address = (on_stack(auxiliary + auxiliary_count) - size) & -16, *words = calloc(1, size);
    if (!words) fail("malloc");
    char *text = (char *)(words + word_count);
    memcpy(words, stack.words, head_count * sizeof *words);
    memcpy(words + head_count + count + 1, auxiliary, auxiliary_count * sizeof *words);
    for (size_t at = 0; at < count; at++) {
        words[head_count + at] = is_on_stack(environment[at]) ? on_stack(environment[at]) : address + (text - (char *)words);
        if (!is_on_stack(environment[at])) text = stpcpy(text, environment[at]) + 1;
    }
    ptrace(PTRACE_POKEDATA, caller->id, address, 0); /* Unlike the next call, this makes the stack grow. */
    long result = write_memory(caller, address, words, text - (char *)words);
    if (result) kill(caller->process, SIGKILL); /* It would run without the shim. */
    return free(words), address;
}

static uint64_t *entry_in(uint64_t *auxiliary, uint64_t type) {
    while (*auxiliary != type && *auxiliary != AT_NULL) auxiliary += 2;
    return auxiliary;
}

static void begin_program(struct thread *one) {
    enum { CODE_SEGMENT_64 = 0x33 };
    struct user_regs_struct start;
    const struct kept *kept = one->program.kept;
    caller = one, one->is_monitor = false, one->user_generation = 0;
    one->program = (struct program){0};
    if (ptrace(PTRACE_GETREGS, one->id, 0, &start) || start.cs != CODE_SEGMENT_64 || !read_stack(start.rsp)) return;
    size_t head_count = *stack.words + 2, count = 0;
    while (stack.words[head_count + count]) count++;
    char **given = calloc(count + 1, sizeof *given), **environment = given;
    if (!given) fail("malloc");
    for (size_t at = 0; at < count; at++) given[at] = in_copy(stack.words[head_count + at]);
    if (kept && !(environment = calloc(count + kept_space(kept, given), sizeof *given))) fail("malloc");
    bool is_container = kept && variable_in(kept->variables, "SPARE_SHIM_LAUNCH=");
    if (kept) with_kept(kept, given, environment);
    if (kept && !is_container) remove_variable(environment, "SPARE_SHIM_KEEPS=");

    uint64_t *auxiliary = stack.words + head_count + count + 1, *vdso = entry_in(auxiliary, AT_SYSINFO_EHDR), entry = 0;
    Elf64_Ehdr head = {0};
    read_memory(one, entry_in(auxiliary, AT_PHDR)[1] - sizeof head, &head, sizeof head);
    one->program.is_go = !memcmp(head.e_ident, ELFMAG, SELFMAG) && head.e_flags == GO_MARK;
    if (variable_in(environment, "SPARE_SHIM_PAGE=") && (one->program.is_go || !entry_in(auxiliary, AT_BASE)[1])) {
        const char *name = *stack.words ? in_copy(stack.words[1]) : "";
        one->program.hash = hash_of_program(strrchr(name, '/') ? strrchr(name, '/') + 1 : name);
        one->program.kept = kept_in(environment);
        entry = *vdso ? replace_vdso(vdso[1], start.rip) : 0;
    }
    /* Without the address of a vDSO, a program reads its clocks with system calls. */
    if (*vdso && !entry) *vdso = AT_IGNORE, write_memory(one, on_stack(vdso), vdso, sizeof *vdso);
    if (kept) start.rsp = write_lists(head_count, environment, auxiliary, entry_in(auxiliary, AT_NULL) + 2 - auxiliary);
    if (entry) start.rip = entry;
    if (entry || kept) ptrace(PTRACE_SETREGS, one->id, 0, &start);
    if (kept) free(environment);
    free(given);
}
