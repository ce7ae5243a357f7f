/* Prints each fact that a request agrees on. It is linked once dynamically and once statically. */
#define _GNU_SOURCE
#include <dirent.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <sys/resource.h>
#include <sys/sendfile.h>
#include <sys/stat.h>
#include <sys/statfs.h>
#include <sys/sysinfo.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <sys/utsname.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

static void show_bytes(const char *name, const unsigned char *data, size_t size) {
    printf("%s:", name);
    while (size--) printf("%02x", *data++);
    puts("");
}

static void show_status(const char *name, struct stat *s) {
    printf("%s:%lu %lu %lu %ld %ld %ld %ld.%ld %ld %ld\n", name, s->st_dev, s->st_ino, s->st_nlink, s->st_size,
           s->st_blksize, s->st_blocks, s->st_mtime, s->st_mtim.tv_nsec, s->st_atime, s->st_ctime);
}

/* The test has made these files, with an old time. */
#define CHANGE(name, call) do { int fd = open(name, O_RDWR); if ((call) < 0) exit(3); close(fd); } while (0)

static void change_files(void) {
    struct iovec part = {"x", 1};
    int source = open("unchanged", O_RDWR | O_CREAT, 0644);
    CHANGE("write", write(fd, "x", 1));
    CHANGE("writev", writev(fd, &part, 1));
    CHANGE("pwrite", pwrite(fd, "x", 1, 9));
    CHANGE("pwritev", pwritev(fd, &part, 1, 9));
    CHANGE("sendfile", sendfile(fd, source, NULL, 1));
    CHANGE("copy_file_range", copy_file_range(source, NULL, fd, NULL, 1, 0));
    CHANGE("ftruncate", ftruncate(fd, 1));
    CHANGE("truncate", truncate("truncate", 1));
    CHANGE("fallocate", fallocate(fd, 0, 0, 9000));
    CHANGE("O_TRUNC", open("O_TRUNC", O_WRONLY | O_TRUNC));
    CHANGE("futimens", futimens(fd, NULL));
    CHANGE("utimensat", utimensat(AT_FDCWD, "utimensat", (struct timespec[]){{0, UTIME_OMIT}, {0, UTIME_NOW}}, 0));
    CHANGE("utimes", utimes("utimes", NULL));
    CHANGE("explicit", utimensat(AT_FDCWD, "explicit", (struct timespec[]){{7, 7}, {7, 7}}, 0));
    close(open("created", O_WRONLY | O_CREAT, 0644));
}

static void show_marks(void) {
    struct stat status;
    close(open("born", O_WRONLY | O_CREAT, 0644)), utimes("born", (struct timeval[]){{7}, {7}});
    stat("born", &status), show_status("born", &status);
    utimes("born", (struct timeval[]){{5000000000}, {9999999999}}), stat("born", &status), show_status("centuries", &status);
    utimes("born", (struct timeval[]){{7}, {7}}), rename("born", "moved"), stat("moved", &status), show_status("moved", &status);
    unlink("moved");
    mkdir("dated", 0755), utimes("dated", (struct timeval[]){{7}, {8}});
    stat("dated", &status), show_status("dated", &status);
    mkdir("dated/inner", 0755), rmdir("dated/inner");
    utimensat(AT_FDCWD, "dated", (struct timespec[]){{7}, {0, UTIME_OMIT}}, 0);
    stat("dated", &status), show_status("accessed", &status), rmdir("dated");
}

static void show_files(void) {
    struct stat status;
    struct statx extended;
    struct statfs disk;
    show_marks();
    stat("link", &status), show_status("stat", &status);
    lstat("link", &status), show_status("lstat", &status);
    fstat(open("write", O_RDONLY), &status), show_status("fstat", &status);
    fstatat(open("many", O_RDONLY), "../write", &status, 0), show_status("fstatat", &status);
    char link[32];
    sprintf(link, "/proc/self/fd/%d", open("write", O_RDONLY)), stat(link, &status), show_status("through /proc", &status);
    stat("many", &status), show_status("directory", &status);
    statx(AT_FDCWD, "write", 0, STATX_ALL, &extended), show_bytes("statx", (void *)&extended, 144);
    statfs(".", &disk), printf("statfs:%ld %lu %lu\n", disk.f_bsize, disk.f_blocks, disk.f_bavail);
    DIR *directory = opendir("many");
    printf("first:%s\n", readdir(directory)->d_name), rewinddir(directory);
    unsigned long inodes = 0;
    printf("listing:");
    for (struct dirent *one; (one = readdir(directory));) /* Removing an entry must not skip another. */
        printf("%s ", one->d_name), inodes = inodes * 31 + one->d_ino, unlinkat(dirfd(directory), one->d_name, 0);
    printf("\ninodes:%lu\n", inodes);
}

static int any_port(int type) {
    struct sockaddr_in own = {AF_INET, 0, {htonl(INADDR_LOOPBACK)}};
    int fd = socket(AF_INET, type, 0);
    if (bind(fd, (void *)&own, sizeof own) || getsockname(fd, (void *)&own, &(socklen_t){sizeof own})) abort();
    return ntohs(own.sin_port);
}

int main(void) {
    unsigned char data[100];
    struct timespec now;
    struct utsname names;
    struct sysinfo machine;
    struct rusage usage;
    cpu_set_t processors;
    clock_gettime(CLOCK_REALTIME, &now), printf("clock:%ld.%09ld %ld\n", now.tv_sec, now.tv_nsec, time(NULL));
    getrandom(data, 100, 0), show_bytes("getrandom", data, 100);
    read(dup(open("/dev/urandom", O_RDONLY)), data, 100), show_bytes("urandom", data, 100);
    printf("pid:%d\nkill:%d\n", getpid(), kill(getpid(), 0));
    uname(&names), printf("uname:%s %s\n", names.nodename, names.release);
    sched_getaffinity(0, sizeof processors, &processors), printf("processors:%d\n", CPU_COUNT(&processors));
    sysinfo(&machine), printf("memory:%lu %ld\n", machine.totalram, machine.uptime);
    getrusage(RUSAGE_SELF, &usage), printf("usage:%ld\n", usage.ru_maxrss);
    printf("ports:%d", any_port(SOCK_STREAM)), printf(" %d", any_port(SOCK_STREAM)), printf(" %d\n", any_port(SOCK_DGRAM));
    change_files(), show_files();
    printf("child:"), fflush(stdout);
    return execve("/bin/date", (char *[]){"date", "+%s", NULL}, (char *[]){NULL});
}
