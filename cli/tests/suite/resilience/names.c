// Resolves HOST.test to the IP address in the file HOST.test$VIEW, or else to 127.0.0.1.
// A lookup takes $LOOKUP_SECONDS, and hangs while the file `silent` exists.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

int getaddrinfo(const char *host, const char *service, const struct addrinfo *hints, struct addrinfo **result) {
    __typeof__(&getaddrinfo) system_lookup = dlsym(RTLD_NEXT, "getaddrinfo");
    if (!host || !strstr(host, ".test")) return system_lookup(host, service, hints, result);
    if (getenv("LOOKUP_SECONDS")) sleep(atoi(getenv("LOOKUP_SECONDS")));
    while (access("silent", F_OK) == 0) usleep(20000);
    char path[300], address[64] = "127.0.0.1";
    snprintf(path, sizeof path, "%s%s", host, getenv("VIEW") ? getenv("VIEW") : "");
    FILE *file = fopen(path, "r");
    if (file) {
        int fields = fscanf(file, "%63s", address);
        fclose(file);
        if (fields != 1) return EAI_AGAIN;
    }
    return system_lookup(address, service, hints, result);
}
