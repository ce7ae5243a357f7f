/* Directories are listed in the order of their names. */

/* The entries of an open directory, read at once and sorted by name. */
struct listing { DIR *directory; struct dirent *entries; size_t size, position; struct listing *next; };

static struct listing *listings;
static pthread_mutex_t listings_lock = PTHREAD_MUTEX_INITIALIZER;

static struct listing *find_listing(DIR *directory, bool unlink) {
    if (!__atomic_load_n(&listings, __ATOMIC_RELAXED)) return NULL;
    pthread_mutex_lock(&listings_lock);
    struct listing **link = &listings;
    while (*link && (*link)->directory != directory) link = &(*link)->next;
    struct listing *listing = *link;
    if (listing && unlink) *link = listing->next;
    pthread_mutex_unlock(&listings_lock);
    return listing;
}

static int compare_names(const void *left, const void *right) {
    return strcmp(((const struct dirent *)left)->d_name, ((const struct dirent *)right)->d_name);
}

/* Gives each entry the inode number of status.c. */
static void number_entries(struct listing *listing, int fd) {
    char path[PATH_MAX];
    if (!path_of(fd, path)) return;
    uint64_t hash = hash_text(hash_text(HASH_START, path), path[1] ? "/" : "");
    for (size_t index = 0; index < listing->size; index++) {
        struct dirent *entry = &listing->entries[index];
        entry->d_ino = inode_of(hash_text(hash, entry->d_name));
        entry->d_off = index + 1;
    }
}

static struct listing *read_listing(DIR *directory) {
    struct listing *listing = calloc(1, sizeof *listing);
    if (!listing) abort();
    size_t capacity = 0;
    for (struct dirent *entry; (entry = REAL(readdir)(directory));) {
        if (listing->size == capacity) {
            capacity = 2 * capacity + 16;
            if (!(listing->entries = realloc(listing->entries, capacity * sizeof *entry))) abort();
        }
        memcpy(&listing->entries[listing->size++], entry, entry->d_name + strlen(entry->d_name) + 1 - (char *)entry);
    }
    if (listing->size) qsort(listing->entries, listing->size, sizeof *listing->entries, compare_names);
    number_entries(listing, dirfd(directory));
    listing->directory = directory;
    pthread_mutex_lock(&listings_lock);
    listing->next = listings;
    listings = listing;
    pthread_mutex_unlock(&listings_lock);
    return listing;
}

static void drop_listing(DIR *directory) {
    struct listing *listing = find_listing(directory, true);
    if (listing) free(listing->entries), free(listing);
}

struct dirent *readdir(DIR *directory) {
    struct listing *listing = find_listing(directory, false);
    if (!listing && !in_application()) return REAL(readdir)(directory);
    if (!listing) listing = read_listing(directory);
    return listing->position < listing->size ? &listing->entries[listing->position++] : NULL;
}
ALIAS(readdir64, readdir)

long telldir(DIR *directory) {
    struct listing *listing = find_listing(directory, false);
    return listing ? (long)listing->position : REAL(telldir)(directory);
}
void seekdir(DIR *directory, long position) {
    struct listing *listing = find_listing(directory, false);
    if (listing) listing->position = position;
    else REAL(seekdir)(directory, position);
}
void rewinddir(DIR *directory) { drop_listing(directory), REAL(rewinddir)(directory); }
int closedir(DIR *directory) { return drop_listing(directory), REAL(closedir)(directory); }
