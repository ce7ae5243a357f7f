/* A static program that makes the change which its first argument names, and exits with the error's number. */
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

static long fill(int fd) { return fd < 0 ? fd : write(fd, "x", 1); }

int main(int count, char **words) {
    const char *way = words[1], *path = words[2];
    long result = 0, context = 0;
    if (!strcmp(way, "create")) result = fill(open(path, O_WRONLY | O_CREAT | O_TRUNC, 0644));
    if (!strcmp(way, "append")) result = fill(open(path, O_WRONLY | O_CREAT | O_APPEND, 0644));
    if (!strcmp(way, "write")) result = fill(open(path, O_RDWR));
    if (!strcmp(way, "remove")) result = unlink(path);
    if (!strcmp(way, "rename")) result = rename(path, words[3]);
    if (!strcmp(way, "protect")) result = mprotect(mmap(0, 1, PROT_READ, MAP_SHARED, open(path, O_RDWR), 0), 1, PROT_WRITE);
    if (!strcmp(way, "aio")) result = syscall(SYS_io_setup, 1, &context);
    return result < 0 ? errno : 0;
}
