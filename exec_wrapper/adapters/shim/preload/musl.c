/* What the other parts need, and only glibc declares. */

#ifdef __GLIBC__
#define SOCKADDR(argument) (argument).__sockaddr__
#else
#ifndef STATX_TYPE
#include <linux/stat.h>
#endif
#define SOCKADDR(argument) (argument)
#define __CONST_SOCKADDR_ARG const struct sockaddr *
#define __SOCKADDR_ARG struct sockaddr *
#define __itimer_which_t int
#define __rusage_who_t int
#define __GLIBC_PREREQ(major, minor) 0
#define RTLD_DEEPBIND 0
#define dlvsym(library, name, version) NULL
#define dladdr1(address, place, result, flags) ((void)(place), *(result) = NULL, 0) /* No database runs on musl. */
static long __sysconf(int name) { return ((long (*)(int))dlsym(RTLD_NEXT, "sysconf"))(name); }
#endif
