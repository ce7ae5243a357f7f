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
    sort_entries(listing->entries, listing->size, dirfd(directory));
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
