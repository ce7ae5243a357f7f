# The base has all files of the image, from Debian's packages.
