package courier;

/** The place of a courier, in degrees. */
record Location(double latitude, double longitude) {}
