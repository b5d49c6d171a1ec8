// Key paths. A folder is a prefix with a trailing slash.

/** @param {string} path */
export const normalize = (path) => `/${path}`.replace(/\/+/g, "/");

/** @param {string} path */
export const asFolder = (path) => normalize(`${path}/`);

/** @param {string} path */
export const folderOf = (path) => path.slice(0, path.lastIndexOf("/") + 1);
